"""An agent for Harbor that asks the scripted model."""

from harbor.agents.nop import NopAgent
from harbor.environments.base import BaseEnvironment
from script import converse_async


class ScriptedAgent(NopAgent):
    async def run(self, instruction: str, environment: BaseEnvironment, context: object) -> None:
        async def run(command: str) -> str:
            result = await environment.exec(command)
            return f"{result.stdout}{result.return_code}"

        await converse_async(run)
