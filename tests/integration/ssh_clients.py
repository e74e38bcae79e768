"""The programs of OpenSSH, set up for a cluster."""

import asyncio
from pathlib import Path

from tests.rigs import programs


class Ssh:
    """Runs the programs of OpenSSH as a user after `prismctl ssh setup`."""

    def __init__(self, home: Path, api: str, project: str = "default") -> None:
        self.environment = {
            **programs.environment(),
            "PRISM_PROJECT": project,
            "HOME": str(home),
            "XDG_CONFIG_HOME": str(home / ".config"),
        }
        programs.prismctl(api, "ssh", "setup", **self.environment)
        self.config = home / ".ssh" / "config"
        self.shared = ("-o", f"ControlPath={home}/%r")

    async def start(
        self, program: str, *arguments: str, **streams: int
    ) -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(  # noqa: TID251
            program, "-F", str(self.config), *arguments, env=self.environment, **streams
        )

    async def run(self, program: str, *arguments: str, stdin: bytes = b"") -> tuple[int, str, str]:
        """Return exit status, output and errors. Calls with the same user share a connection."""
        pipe = asyncio.subprocess.PIPE
        process = await self.start(
            program, *self.shared, *arguments, stdin=pipe, stdout=pipe, stderr=pipe
        )
        async with asyncio.timeout(60):
            output, errors = await process.communicate(stdin)
        return process.returncode or 0, output.decode(), errors.decode()
