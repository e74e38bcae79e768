"""Concurrent callers of one sandbox. They make random calls, and record what they see."""

import asyncio
import base64
import json
import random
import re
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from http.client import IncompleteRead
from typing import Any

from prism_client import AsyncSandbox, PrismError
from tests.rigs.gateway import GatewayClient

LOG = "/tmp/log"
#: One file has this name with a number. Each move raises the number by one.
TOKEN = "/tmp/token-"
#: A server is a program whose argument is a 9 with the name of the call that has started it.
_SERVERS = r"cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\0' '\n' | grep -x '9[0-9]\{6\}'"
_DRAW = "$(head -c 8 /dev/urandom | md5sum | head -c 8)"


@dataclass
class Call:
    """A call, and what its caller has seen of it. The times are those of the wall clock."""

    name: str
    kind: str
    client: "Client"
    #: The number of the token when the call began, as far as any caller knew.
    token: int
    began_s: float = field(default_factory=time.time)
    ended_s: float = 0
    output: str = ""
    error: PrismError | None = None
    is_cancelled: bool = False

    @property
    def is_answered(self) -> bool:
        return self.error is None and not self.is_cancelled

    @property
    def lines(self) -> list[str]:
        """The lines of the log that the call has shown."""
        return re.findall(r"(?m)^(\d{6}:\w{8})\n", self.output)

    @property
    def servers(self) -> set[str]:
        return set(re.findall(r"(?m)^9(\d{6})\n", self.output))


class Sdk:
    """One connection of the SDK. It keeps an epoch, which all its tasks share."""

    def __init__(self, sandbox: AsyncSandbox) -> None:
        self._sandbox = sandbox

    async def run(self, call: Call, command: str) -> None:
        result = await self._sandbox.exec(command)
        assert result.exit_code == 0, result
        assert not result.stderr, result
        call.output = result.stdout

    async def stream(self, call: Call, command: str) -> None:
        async with await self._sandbox.start_exec(command, on_disconnect="kill") as process:
            async for part in process:
                call.output += part.text
            assert (await process.wait()).exit_code == 0

    async def read(self, path: str) -> str:
        return await self._sandbox.files.read(path)

    async def move(self, source: str, target: str) -> None:
        await self._sandbox.files.move(source, target)


class Rest:
    """A client without an epoch. Each of its commands is a stream."""

    def __init__(self, sandbox_id: str, gateway: GatewayClient) -> None:
        self._path = f"/v1/sandboxes/{sandbox_id}"
        self._gateway = gateway

    async def _request(self, method: str, path: str, body: Any = None) -> str:
        path = f"{self._path}/{path}"
        answer = await asyncio.to_thread(self._gateway.request, method, path, body)
        if answer.status != 200:
            raise _error_of(answer.json["error"])
        return answer.body.decode()

    async def run(self, call: Call, command: str) -> None:
        text = await self._request("POST", "execs", {"argv": ["sh", "-c", command]})
        events = [json.loads(it) for it in re.findall(r"(?m)^data: (.*)", text)]
        parts = (base64.b64decode(it["output"]["data"]) for it in events if "output" in it)
        call.output = b"".join(parts).decode()
        if "error" in events[-1]:
            raise _error_of(events[-1]["error"])
        assert not events[-2]["exit"].get("exitCode"), text

    stream = run

    async def read(self, path: str) -> str:
        try:
            return await self._request("GET", f"files?path={path}")
        except IncompleteRead:
            # After its status, a download can fail only by breaking off. That is not a report.
            raise PrismError("the download broke off", metadata={"origin": "cluster"}) from None

    async def move(self, source: str, target: str) -> None:
        await self._request("POST", "files:move", {"sourcePath": source, "targetPath": target})


Client = Sdk | Rest


def _error_of(error: dict[str, Any]) -> PrismError:
    metadata = error["details"][0]["metadata"]
    return PrismError(error["message"], reason=error["reason"], metadata=metadata)


class Callers:
    """The callers of one sandbox. A client that is listed twice has two tasks."""

    def __init__(self, clients: Sequence[Client], kinds: Sequence[str], seed: str) -> None:
        self.calls: list[Call] = []
        #: The number that the token has at least.
        self.token = 0
        self._clients = clients
        self._kinds = kinds
        self._chances = [random.Random(f"{seed} {it}") for it in range(len(clients))]

    async def begin(self) -> None:
        """Create the files. Each client makes a call, and so knows the first epoch."""
        for client in self._clients:
            await client.run(Call("", "", client, 0), f"touch {LOG} {TOKEN}0")

    async def run(self, stop: asyncio.Event) -> None:
        """Make calls until `stop` is set, and then a few more."""
        async with asyncio.TaskGroup() as group:
            for client, chance in zip(self._clients, self._chances, strict=True):
                group.create_task(self._keep_calling(client, chance, stop))

    async def _keep_calling(
        self, client: Client, chance: random.Random, stop: asyncio.Event
    ) -> None:
        left = 2
        while left:
            left -= stop.is_set()
            kind = chance.choice(self._kinds)
            pause_s = chance.choice((0, 0, 0, 0.3, 0.8))
            limit_s = chance.choice((0.005, 0.03, 0.25, 2, *[None] * 20))
            # A thread cannot be cancelled, and a cancelled command would take its server with it.
            can_cancel = isinstance(client, Sdk) and kind != "serve"
            await self.call(client, kind, pause_s, limit_s if can_cancel else None)
            await asyncio.sleep(chance.choice((0, 0, 0.1, 0.4)))

    async def call(
        self, client: Client, kind: str, pause_s: float = 0, limit_s: float | None = None
    ) -> Call:
        """Make and record a call. A command ends after `pause_s`, its caller after `limit_s`."""
        call = Call(f"{len(self.calls):06}", kind, client, self.token)
        self.calls.append(call)
        try:
            async with asyncio.timeout(limit_s) as limit:
                await _perform(call, f"sleep {pause_s}")
        except PrismError as error:
            call.error = error
        except TimeoutError:
            assert limit.expired()
            call.is_cancelled = True
        call.ended_s = time.time()
        if call.is_answered and kind in ("move", "mv"):
            self.token = max(self.token, call.token + 1)
        return call


async def _perform(call: Call, pause: str) -> None:
    client = call.client
    # A line has 16 bytes, so it never crosses the end of a page, and nobody can see half of it.
    append = f"echo {call.name}:{_DRAW} >> {LOG}; cat {LOG}; {pause}"
    source = f"{TOKEN}{call.token}"
    target = f"{TOKEN}{call.token + 1}"
    match call.kind:
        case "append":
            await client.run(call, append)
        case "stream":
            await client.stream(call, append)
        case "follow":  # a stream whose second run can begin with the same output
            await client.stream(call, f"cat {LOG}; {pause}; echo {call.name}:{_DRAW} >> {LOG}")
        case "read":
            call.output = await client.read(LOG)
        case "move":
            try:
                await client.move(source, target)
                call.output = "moved\n"
            except PrismError as error:
                if error.reason != "FILE_NOT_FOUND":
                    raise
        case "mv":
            await client.run(call, f"mv {source} {target} 2>/dev/null && echo moved; {pause}")
        case "serve":
            wait = f"until {_SERVERS} | grep 9{call.name}; do sleep 0.01; done"
            await client.run(call, f"sleep 9{call.name} >/dev/null 2>&1 & {wait}")
        case "use":
            await client.run(call, f"{pause}; {_SERVERS} || true")
        case "inspect":
            await client.run(call, f"cat {LOG}; echo {TOKEN}*")
        case _:
            raise ValueError(call.kind)
