"""Queries all regions concurrently, so that an unreachable region does not delay the others.

A cluster that has not joined other regions counts as one region with an empty name.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from datetime import timezone
from typing import Any, Final, Generic, TypeVar, cast

from prism.region.v1.region_pb2 import Region
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.cleanup import cancel_and_wait
from prism_client.aio.connection import Connection
from prism_client.aio.operations.cluster import list_joined_regions
from prism_client.aio.watching import list_sandboxes
from prism_contract.errors import PrismError
from prism_contract.regions import HERE

Item = TypeVar("Item")

#: Timeout for each call to another region. The control nodes notice within a few seconds that a
#: region is unreachable. After that, calls do not wait for the region.
_REMOTE_TIMEOUT_S: Final = 3.0
#: How often a watch asks which regions exist, and which of them answer.
_CHECK_INTERVAL_S: Final = 2.0
#: The interval of that check in a cluster that has joined no region. Most clusters never join one.
_STANDALONE_CHECK_INTERVAL_S: Final = 5.0
#: Maximum number of items queued for the reader of a watch. A full queue blocks the streams.
_QUEUE_MAX: Final = 100


async def list_regions(connection: Connection) -> list[Region]:
    """Return the regions, as the local cluster sees them."""
    return await list_joined_regions(_local_connection(connection)) or [Region(is_here=True)]


def _local_connection(connection: Connection) -> Connection:
    return connection.in_region(HERE) if connection.config.region else connection


def _connection_and_timeout(connection: Connection, region: Region) -> tuple[Connection, float]:
    """Return the connection to a region, and the timeout for each call."""
    if region.is_here:
        return _local_connection(connection), connection.timeout_s
    return connection.in_region(region.name), min(_REMOTE_TIMEOUT_S, connection.timeout_s)


def _record_failure(region: Region, error: PrismError) -> None:
    """Record that a remote region has failed. Raise the error if the local region has failed."""
    if region.is_here:
        raise error
    timed_out = error.reason in ("DEADLINE_EXCEEDED", "REGION_UNREACHABLE")
    region.problem = "no answer in time" if timed_out else error.message


def describe_unreachable(region: Region) -> str:
    """Return a sentence about a region that does not answer: since when, and its last state."""
    if not region.HasField("last_contact_time"):
        return f"region {region.name} does not answer, and its last state is not known"
    since = region.last_contact_time.ToDatetime(timezone.utc).astimezone()
    return (
        f"region {region.name} has not answered since {since:%Y-%m-%d %H:%M:%S}; then it had "
        f"{_count(region.sandboxes, 'sandbox', 'sandboxes')} on "
        f"{_count(region.nodes, 'node', 'nodes')}"
    )


def _count(number: int, one: str, many: str) -> str:
    return f"{number:,} {one if number == 1 else many}"


def full_name(sandbox: pb.Sandbox) -> str:
    """Return the name of a sandbox with its region, such as west/web, if that is known."""
    return f"{sandbox.region}/{sandbox.name}" if sandbox.region else sandbox.name


def set_region(sandboxes: Iterable[pb.Sandbox], region: Region) -> None:
    """Set the region name of sandboxes. List and watch responses do not contain it."""
    for sandbox in sandboxes:
        sandbox.region = region.name


async def ask_regions(
    connection: Connection, ask: Callable[[Connection, float], Awaitable[Item]]
) -> tuple[list[tuple[Region, Item]], list[Region]]:
    """Ask each region once.

    `ask` gets the connection to a region, and the timeout for each call in seconds.

    Returns:
        The regions that have answered, with their responses, and the other regions.

    Raises:
        PrismError: The local cluster has failed.
    """
    answers: dict[str, Item] = {}

    async def ask_one(region: Region) -> None:
        try:
            answers[region.name] = await ask(*_connection_and_timeout(connection, region))
        except PrismError as error:
            _record_failure(region, error)

    regions = await list_regions(connection)
    loop = asyncio.get_running_loop()
    tasks = [loop.create_task(ask_one(each)) for each in regions if not each.problem]
    try:
        await asyncio.gather(*tasks)
    finally:
        await cancel_and_wait(tasks)
    return (
        [(each, answers[each.name]) for each in regions if each.name in answers],
        [each for each in regions if each.name not in answers],
    )


async def list_everywhere(
    connection: Connection, request: pb.ListSandboxesRequest
) -> tuple[list[pb.Sandbox], list[Region]]:
    """Return the sandboxes of all regions in order of creation, and the unreachable regions."""

    async def read(regional: Connection, timeout_s: float) -> list[pb.Sandbox]:
        return (await list_sandboxes(regional, request, timeout_s))[0]

    answers, unreachable = await ask_regions(connection, read)
    all_sandboxes: list[pb.Sandbox] = []
    for region, sandboxes in answers:
        set_region(sandboxes, region)
        all_sandboxes += sandboxes
    if len(answers) > 1:
        all_sandboxes.sort(key=lambda sandbox: sandbox.create_time.ToNanoseconds())
    return all_sandboxes, unreachable


class RegionWatch(Generic[Item]):
    """Reads a stream from each region, also from those that join or come back later.

    Iterating yields each item with its region. The item is None if the region was removed, or has
    become unreachable; an unreachable region has a `problem`. A new stream begins when the region
    is reachable again. If the local cluster fails, the iteration raises its error.

    Args:
        source: Takes the connection to a region, and the timeout for each call in seconds. Returns
            an asynchronous generator that does not end.
    """

    def __init__(
        self, connection: Connection, source: Callable[[Connection, float], AsyncIterator[Item]]
    ) -> None:
        self._connection = connection
        self._source = source
        #: The regions from the last check, by name.
        self._regions: dict[str, Region] = {}
        self._readers: dict[str, asyncio.Task[None]] = {}
        #: Regions that were last reported as unreachable.
        self._unreachable: set[str] = set()
        self._queue: asyncio.Queue[tuple[Region, Item | None] | Exception] = asyncio.Queue(
            _QUEUE_MAX
        )

    async def __aiter__(self) -> AsyncIterator[tuple[Region, Item | None]]:
        regions = await list_regions(self._connection)
        # A generator must not yield inside a TaskGroup.
        checker = asyncio.get_running_loop().create_task(self._check(regions))
        try:
            while True:
                event = await self._queue.get()
                if isinstance(event, Exception):
                    raise event
                yield event
        finally:
            tasks = [checker, *self._readers.values()]
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _check(self, regions: list[Region]) -> None:
        while True:
            before = self._regions
            self._regions = {each.name: each for each in regions}
            for name in before.keys() - self._regions.keys():
                self._stop(name)
                self._unreachable.discard(name)
                await self._queue.put((Region(name=name), None))
            for region in regions:
                reader = self._readers.get(region.name)
                if not region.problem and (reader is None or reader.done()):
                    loop = asyncio.get_running_loop()
                    self._readers[region.name] = loop.create_task(self._read(region))
            for region in regions:
                if region.problem:
                    self._stop(region.name)
                    await self._report_unreachable(region)
            await asyncio.sleep(
                _STANDALONE_CHECK_INTERVAL_S if "" in self._regions else _CHECK_INTERVAL_S
            )
            # If the error persists, the local cluster's stream fails too.
            with suppress(PrismError):
                regions = await list_regions(self._connection)

    def _stop(self, name: str) -> None:
        if (reader := self._readers.pop(name, None)) is not None:
            reader.cancel()

    async def _report_unreachable(self, region: Region) -> None:
        if region.name not in self._unreachable:
            self._unreachable.add(region.name)
            await self._queue.put((region, None))

    async def _read(self, region: Region) -> None:
        try:
            try:
                source = self._source(*_connection_and_timeout(self._connection, region))
                async with aclosing(cast("Any", source)) as items:
                    async for item in items:
                        self._unreachable.discard(region.name)
                        await self._queue.put((region, item))
            except PrismError as error:
                latest = self._regions.get(region.name, region)
                _record_failure(latest, error)
                await self._report_unreachable(latest)
        except Exception as error:  # noqa: BLE001  (the iteration raises it)
            await self._queue.put(error)
