"""Harbor's mini-swe-agent, without the installation, which needs the internet."""

from harbor.agents.installed.mini_swe_agent import MiniSweAgent
from harbor.environments.base import BaseEnvironment


class InstalledMini(MiniSweAgent):
    async def install(self, environment: BaseEnvironment) -> None:
        pass
