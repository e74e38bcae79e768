"""A control node's index of histories. Its worker process runs only while there is work."""

import asyncio
import contextlib
import logging
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

import msgspec

from prism_contract.errors import InvalidArgumentError, PrismError, WrongStateError
from prism_contract.limits import MIB
from prism_control.archive import protocol
from prism_control.archive.protocol import SIZE, Query, Reply, Update
from prism_control.state.archive import PartRow
from prism_daemon_base.children import Child
from prism_daemon_base.helper_log import HelperLog
from prism_daemon_base.notifier import Notifier

logger = logging.getLogger(__name__)

#: The worker ends after this time without a request, which frees its memory.
_IDLE_S: Final = 60.0
#: The worker is killed if one request takes longer.
_REQUEST_TIMEOUT_S: Final = 120.0
#: How long a query waits for parts that are not indexed yet.
_CATCH_UP_S: Final = 5.0
#: Environment variables that the worker gets. Others could contain secrets of the cluster.
_VARIABLES: Final = ("HOME", "LD_LIBRARY_PATH", "PYTHONPATH")
#: The worker may have been taken over. Its memory limit allows no reply of this size.
_REPLY_BYTES_MAX: Final = 512 * MIB
_Job = tuple[Update | Query, asyncio.Future[Reply]]


class Index:
    """Sends requests to the worker one at a time. Owners take turns. Keep `run` running.

    Args:
        directory: The place of the index. It can be deleted at any time.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory.absolute()
        #: The ids of the parts that the worker has last reported.
        self.parts = frozenset[str]()
        #: The ids of the parts that could not be read. The indexer tries them again.
        self.unreadable = set[str]()
        self.changed = Notifier()
        #: Each owner has at most one request in the queue.
        self._queue = asyncio.Queue[_Job]()
        self._turns = WeakValueDictionary[str, asyncio.Lock]()
        self._worker: Child | None = None
        self._log = HelperLog("the worker of the index")
        #: Closes the standard error of the worker.
        self._errors = contextlib.ExitStack()
        #: By owner: the parts that the worker has last got.
        self._manifests: dict[str, Sequence[PartRow] | None] = {}

    async def update(self, update: Update) -> None:
        """Add and drop parts. Raises a PrismError."""
        await self._call(update)

    async def ask(self, query: Query) -> Reply:
        """Answer a query, and wait a moment if parts are missing. Raises a PrismError."""
        async with self._turns.setdefault(query.owner, asyncio.Lock()):
            reply = await self._call(query)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_CATCH_UP_S):
                while set(reply.parts) - self.parts - self.unreadable:
                    await self.changed.wait()
        if self.parts.isdisjoint(reply.parts):
            return reply
        async with self._turns.setdefault(query.owner, asyncio.Lock()):
            return await self._call(query)

    async def _call(self, request: Update | Query) -> Reply:
        result: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._queue.put_nowait((request, result))
        if (reply := await result).error:
            raise _error_of(reply)
        return reply

    async def run(self) -> None:
        """Serve the queue until cancelled."""
        try:
            while True:
                try:
                    async with asyncio.timeout(_IDLE_S if self._worker else None):
                        request, result = await self._queue.get()
                except TimeoutError:
                    await self._stop(_REQUEST_TIMEOUT_S)
                    continue
                if not result.done():
                    reply = await self.serve(request)
                    if not result.done():
                        result.set_result(reply)
        finally:
            await self._stop(1)

    async def serve(self, request: Update | Query) -> Reply:
        """Get the worker's reply. Try twice, because a worker ends if it finds a damaged index."""
        for _ in range(2):
            try:
                async with asyncio.timeout(_REQUEST_TIMEOUT_S):
                    return await self._exchange(self._worker or await self._start(), request)
            except (OSError, EOFError, ValueError, msgspec.DecodeError) as error:
                logger.warning("the worker of the index of histories has failed: %r", error)
                await self._stop(1)
        return Reply(error="the index of histories has failed: see the log of prismd")

    async def _start(self) -> Child:
        self._manifests = {}
        self._worker = Child(
            (sys.executable, "-Pm", "prism_control.archive.main", str(self.directory)),
            errors=self._errors.enter_context(self._log.pipe()),
            environment={name: os.environ[name] for name in _VARIABLES if name in os.environ},
        )
        await self._exchange(self._worker, Update())
        return self._worker

    async def _exchange(self, worker: Child, request: Update | Query) -> Reply:
        if isinstance(request, Query):
            last = self._manifests.get(request.owner)
            self._manifests[request.owner] = request.parts
            if last is request.parts:
                request = msgspec.structs.replace(request, parts=None)
        worker.stdin.write(protocol.encode(request))
        (size,) = SIZE.unpack(await worker.stdout.readexactly(SIZE.size))
        if size > _REPLY_BYTES_MAX:
            raise ValueError(f"a reply has {size} bytes")
        reply = msgspec.msgpack.decode(await worker.stdout.readexactly(size), type=Reply)
        if isinstance(request, Update) and not reply.error:
            self.parts = frozenset(reply.parts)
            self.changed.notify()
        return reply

    async def _stop(self, grace_s: float) -> None:
        with self._errors:
            await self._stop_worker(grace_s)

    async def _stop_worker(self, grace_s: float) -> None:
        if (worker := self._worker) is None:
            return
        worker.stdin.close()
        try:
            await asyncio.wait_for(worker.wait(), grace_s)
        except TimeoutError:
            worker.kill()
            await worker.wait()
        finally:
            worker.close()
        self._worker = None


def _error_of(reply: Reply) -> PrismError:
    if reply.field:
        return InvalidArgumentError(reply.error, field=reply.field)
    return WrongStateError(reply.error, reason="INDEX_FAILED")
