"""Clients that create, read and delete sandboxes by name, and record every answer.

Each name is treated as a register. Its value is 0 if no sandbox has the name, else a number made
from the sandbox's id. Creating a sandbox is a compare-and-swap from 0, deleting it by id is one to
0, and getting it is a read. A client repeats a request, with the same request id, until it gets an
answer. An operation lasts from the first attempt to the answer.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeVar

import grpc.aio
from prism.sandbox.v1 import sandbox_pb2, sandbox_pb2_grpc

from prism_contract.rpc.channels import ChannelPool
from tests.rigs.linearizability import Kind, Operation, is_linearizable

ABSENT: Final = 0
_TIMEOUT_S: Final = 3.0
#: Statuses after which the same request is sent again.
_RETRIED: Final = frozenset(
    {
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.RESOURCE_EXHAUSTED,
        grpc.StatusCode.CANCELLED,
    }
)
Answer = TypeVar("Answer")


def number_of(sandbox_id: str) -> int:
    """Return the register value of a sandbox id."""
    return int(sandbox_id.removeprefix("sb-"), 16)


class History:
    """The answers that all clients got, by name."""

    def __init__(self) -> None:
        self.operations: dict[str, list[Operation]] = {}
        self.successes: list[float] = []
        self.retries: Counter[str] = Counter()

    def add(self, name: str, operation: Operation) -> None:
        """Record an operation with its answer."""
        self.operations.setdefault(name, []).append(operation)
        self.successes.append(operation.end)

    def longest_gap_s(self) -> float:
        """Return the longest time in which no client got an answer."""
        times = sorted(self.successes)
        return max((b - a for a, b in itertools.pairwise(times)), default=0.0)

    def wrong_names(self) -> list[str]:
        """Return the names whose history is not linearizable."""
        return [
            name
            for name, operations in self.operations.items()
            if not is_linearizable(operations, ABSENT, steps_max=2_000_000)
        ]


class Client:
    """One client. It sends each attempt to a random node."""

    def __init__(self, apis: Sequence[str], history: History, seed: int) -> None:
        self._apis = apis
        self._history = history
        self._rng = random.Random(seed)
        self._pool = ChannelPool()

    async def run(self, names: Sequence[str], stop: asyncio.Event) -> None:
        """Send requests for random names until `stop` is set, and finish the last one."""
        known: dict[str, str] = {}
        while not stop.is_set():
            name = self._rng.choice(names)
            number = self._rng.random()
            if number < 0.4:
                await self._create(name, known)
            elif number < 0.7:
                await self._get(name)
            elif name in known:
                await self._delete(name, known.pop(name))
            await asyncio.sleep(0)
        await self._pool.close()

    async def read(self, names: Sequence[str]) -> None:
        """Read each name once."""
        for name in names:
            await self._get(name)
        await self._pool.close()

    async def _create(self, name: str, known: dict[str, str]) -> None:
        request = sandbox_pb2.CreateSandboxRequest(
            request_id=str(uuid.uuid4()),
            name=name,
            spec=sandbox_pb2.SandboxSpec(node_selector={"no": "such"}),
        )
        begin = time.monotonic()
        try:
            sandbox = await self._call_until_answered(
                lambda stub: stub.CreateSandbox(request, timeout=_TIMEOUT_S)
            )
        except grpc.aio.AioRpcError as error:
            if error.code() is not grpc.StatusCode.ALREADY_EXISTS:
                raise
            # The answer does not say which sandbox has the name.
            self._history.add(
                name, Operation(Kind.CAS, begin, time.monotonic(), -1, ABSENT, succeeded=False)
            )
            return
        known[name] = sandbox.id
        self._history.add(
            name, Operation(Kind.CAS, begin, time.monotonic(), number_of(sandbox.id), ABSENT)
        )

    async def _get(self, name: str) -> None:
        request = sandbox_pb2.GetSandboxRequest(sandbox=name)
        begin = time.monotonic()
        try:
            sandbox = await self._call_until_answered(
                lambda stub: stub.GetSandbox(request, timeout=_TIMEOUT_S)
            )
            value = number_of(sandbox.id)
        except grpc.aio.AioRpcError as error:
            if error.code() is not grpc.StatusCode.NOT_FOUND:
                raise
            value = ABSENT
        self._history.add(name, Operation(Kind.READ, begin, time.monotonic(), value))

    async def _delete(self, name: str, sandbox_id: str) -> None:
        request = sandbox_pb2.DeleteSandboxRequest(request_id=str(uuid.uuid4()), sandbox=sandbox_id)
        begin = time.monotonic()
        await self._call_until_answered(
            lambda stub: stub.DeleteSandbox(request, timeout=_TIMEOUT_S)
        )
        # Only this client knows the id, so no other client can have deleted the sandbox.
        self._history.add(
            name, Operation(Kind.CAS, begin, time.monotonic(), ABSENT, number_of(sandbox_id))
        )

    async def _call_until_answered(
        self, call: Callable[[sandbox_pb2_grpc.SandboxServiceAsyncStub], Awaitable[Answer]]
    ) -> Answer:
        while True:
            channel = self._pool.get(self._rng.choice(self._apis))
            try:
                return await call(sandbox_pb2_grpc.SandboxServiceStub(channel))
            except grpc.aio.AioRpcError as error:
                if error.code() not in _RETRIED:
                    raise
                self._history.retries[error.code().name] += 1
            await asyncio.sleep(self._rng.uniform(0.01, 0.1))
