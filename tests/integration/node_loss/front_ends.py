"""The clients through which the model makes its calls. None of them retries anything."""

import asyncio
import base64
import json
import re
import subprocess
from typing import Any

from mcp import Client

from prism_client import AsyncSandbox, SandboxRestoredError
from tests.integration.node_loss.model import LossError
from tests.rigs.gateway import E2BSandbox, GatewayClient
from tests.rigs.programs import prismctl, run_program


def _check(text: object) -> None:
    if "was restarted, because" in str(text):
        raise LossError(text)


class Shell:
    """The base of all clients. It uses commands where a client has no file calls."""

    has_session = True
    is_stream = True

    def __init__(self, sandbox_id: str) -> None:
        self.id = sandbox_id

    async def run(self, command: str) -> tuple[str, int]:
        raise NotImplementedError

    async def write(self, path: str, text: str) -> None:
        assert await self.run(f"printf {text} > {path}") == ("", 0)

    async def read(self, path: str) -> str:
        return (await self.run(f"cat {path}"))[0]

    async def move(self, source: str, target: str) -> None:
        assert await self.run(f"mv {source} {target}") == ("", 0)


class Sdk(Shell):
    is_stream = False

    def __init__(self, sandbox: AsyncSandbox) -> None:
        super().__init__(sandbox.id)
        self.sandbox = sandbox

    async def run(self, command: str) -> tuple[str, int]:
        result = await self.sandbox.exec(f"echo error >&2; {command}", session="main")
        assert result.stderr == "error\n"
        return result.stdout, result.exit_code

    async def write(self, path: str, text: str) -> None:
        await self.sandbox.files.write(path, text)

    async def read(self, path: str) -> str:
        return await self.sandbox.files.read(path)

    async def move(self, source: str, target: str) -> None:
        await self.sandbox.files.move(source, target)


class SdkStream(Sdk):
    is_stream = True

    async def run(self, command: str) -> tuple[str, int]:
        try:
            process = await self.sandbox.start_exec(command, session="main")
            return "".join([it.text async for it in process]), (await process.wait()).exit_code
        except SandboxRestoredError as error:
            raise LossError(error) from None


class Rest(Shell):
    def __init__(self, sandbox_id: str, gateway: GatewayClient) -> None:
        super().__init__(sandbox_id)
        self._gateway = gateway

    async def _request(self, method: str, path: str, body: Any = None) -> str:
        path = f"/v1/sandboxes/{self.id}/{path}"
        answer = await asyncio.to_thread(self._gateway.request, method, path, body)
        _check(answer.body)
        assert answer.status == 200, answer.body
        return answer.body.decode()

    async def run(self, command: str) -> tuple[str, int]:
        text = await self._request("POST", "execs", {"command": command, "session": "main"})
        assert "event: error" not in text, text
        _, *parts, last, _ = map(json.loads, re.findall(r"(?m)^data: (.*)", text))
        output = b"".join(base64.b64decode(it["output"]["data"]) for it in parts)
        return output.decode(), last["exit"].get("exitCode", 0)

    async def write(self, path: str, text: str) -> None:
        await self._request("PUT", f"files?path={path}", text.encode())

    async def read(self, path: str) -> str:
        return await self._request("GET", f"files?path={path}")

    async def move(self, source: str, target: str) -> None:
        await self._request("POST", "files:move", {"sourcePath": source, "targetPath": target})


class Prismctl(Shell):
    def __init__(self, sandbox_id: str, api: str) -> None:
        super().__init__(sandbox_id)
        self._api = api

    async def run(self, command: str) -> tuple[str, int]:
        arguments = "exec", "--session=main", self.id, "--", command
        done = await asyncio.to_thread(prismctl, self._api, *arguments, status=None)
        _check(" ".join(done.stderr.split()))
        assert done.returncode < 100, done.stderr
        return done.stdout, done.returncode


class Mcp(Shell):
    is_stream = False

    def __init__(self, sandbox_id: str, client: Client) -> None:
        super().__init__(sandbox_id)
        self._client = client

    async def _use(self, tool: str, **arguments: object) -> str:
        result = await self._client.call_tool(tool, {"sandbox": self.id, **arguments})
        assert not result.is_error, result.content
        return result.content[0].text

    async def run(self, command: str) -> tuple[str, int]:
        output, status = (await self._use("run_command", command=command)).split("[exit status ")
        return output, int(status.removesuffix("]"))

    async def write(self, path: str, text: str) -> None:
        await self._use("write_file", path=path, content=text)


class E2b(Shell):
    has_session = False

    def __init__(self, sandbox: E2BSandbox) -> None:
        super().__init__(sandbox.id)
        self._sandbox = sandbox

    async def run(self, command: str) -> tuple[str, int]:
        try:
            status, output = await asyncio.to_thread(self._sandbox.run, command)
        except AssertionError as error:
            _check(error)
            raise
        return output, status

    async def _request(self, method: str, path: str, body: bytes | None = None) -> str:
        arguments = method, f"/files?path={path}", body, self._sandbox.headers()
        answer = await asyncio.to_thread(self._sandbox.gateway.request, *arguments)
        assert answer.status == 200, answer.body
        return answer.body.decode()

    async def write(self, path: str, text: str) -> None:
        await self._request("POST", path, text.encode())

    async def read(self, path: str) -> str:
        return await self._request("GET", path)


class E2bPackage(Shell):
    """Takes an `e2b.AsyncSandbox`."""

    has_session = False

    def __init__(self, sandbox: Any) -> None:
        super().__init__(sandbox.sandbox_id)
        self._sandbox = sandbox

    async def run(self, command: str) -> tuple[str, int]:
        from e2b import CommandExitException, SandboxException  # `make test` lacks the package

        try:
            result = await self._sandbox.commands.run(command, timeout=600)
        except CommandExitException as failed:
            return failed.stdout, failed.exit_code
        except SandboxException as error:
            _check(error)
            raise
        return result.stdout, result.exit_code

    async def write(self, path: str, text: str) -> None:
        await self._sandbox.files.write(path, text)

    async def read(self, path: str) -> str:
        return await self._sandbox.files.read(path)

    async def move(self, source: str, target: str) -> None:
        await self._sandbox.files.rename(source, target)


async def docker(
    host: str, *arguments: str, status: int | None = 0
) -> subprocess.CompletedProcess[str]:
    """Run Docker's own CLI. `programs.checked` explains `status`."""
    return await asyncio.to_thread(run_program, "docker", "-H", host, *arguments, status=status)


class Docker(Shell):
    has_session = False

    def __init__(self, sandbox_id: str, host: str, container: str) -> None:
        super().__init__(sandbox_id)
        self._host = host
        self._container = container

    async def run(self, command: str) -> tuple[str, int]:
        done = await docker(self._host, "exec", self._container, "sh", "-c", command, status=None)
        _check(done.stderr)
        assert not done.stderr
        return done.stdout, done.returncode
