"""Measures the usage of sandboxes for `prismctl sandbox top`, on all nodes at the same time."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

import grpc
from prism.region.v1.region_pb2 import Region
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.sandbox.views import (
    LAST_KNOWN,
    RegionNotices,
    disk_of,
    memory_of,
    node_of,
    processes_of,
)
from prism_cli.terminal.errors import CliError
from prism_cli.terminal.output import Column, message_to_dict, name_order
from prism_cli.terminal.quantities import format_cpu
from prism_client.aio.connection import Connection
from prism_client.aio.operations.regions import (
    RegionWatch,
    ask_regions,
    full_name,
    list_everywhere,
    set_region,
)
from prism_client.aio.operations.sandboxes import MEASURE_TIMEOUT_S, measure
from prism_client.aio.watching import list_sandboxes
from prism_client.enums import state_name
from prism_contract.rpc.status import RemoteError

#: Time between the two measurements that give the first CPU usage.
_FIRST_INTERVAL_S: Final = 1.0
_STATES_WITH_PROCESSES: Final = (pb.SANDBOX_STATE_READY, pb.SANDBOX_STATE_PAUSED)


@dataclass(frozen=True, slots=True)
class Measured:
    """The usage of one sandbox.

    Attributes:
        sandbox: The sandbox.
        usage: The last measurement; None if there is none.
        cpu_millicores: CPU usage between the last two measurements; None if it is not known.
        error: Why there is no measurement; empty if there is one.
    """

    sandbox: pb.Sandbox
    usage: pb.SandboxUsage | None
    cpu_millicores: int | None
    error: str

    @property
    def name(self) -> str:
        """The sandbox's name. In a list of all regions, it has the prefix REGION/."""
        return full_name(self.sandbox)

    def as_data(self) -> dict[str, Any]:
        """Return the data for JSON and YAML."""
        return {
            "name": self.name,
            "id": self.sandbox.id,
            "node_name": node_of(self.sandbox),
            "state": state_name(self.sandbox.state),
            "cpu_millicores": self.cpu_millicores,
            "usage": None if self.usage is None else message_to_dict(self.usage),
            "error": self.error or None,
        }


def _usage_cell(text: Callable[[pb.SandboxUsage], str]) -> Callable[[Measured], str]:
    return lambda measured: "-" if measured.usage is None else text(measured.usage)


def _cpu_cell(measured: Measured) -> str:
    if measured.cpu_millicores is None:
        return "-"
    limit = measured.sandbox.spec.limits.cpu_millicores
    return f"{format_cpu(measured.cpu_millicores)}/{format_cpu(limit)}"


COLUMNS: Final = (
    Column("NAME", lambda measured: measured.name),
    Column("STATE", lambda measured: state_name(measured.sandbox.state), is_minor=True),
    Column("NODE", lambda measured: node_of(measured.sandbox), is_minor=True),
    Column("CPU", _cpu_cell),
    Column("MEMORY", _usage_cell(memory_of)),
    Column("DISK", _usage_cell(disk_of), is_minor=True),
    Column("PROCESSES", _usage_cell(processes_of), is_minor=True),
    Column("OOM KILLS", _usage_cell(lambda usage: str(usage.oom_kills or "-"))),
    Column("ERROR", lambda measured: measured.error),
)

#: For each value of `top --sort` the number to sort by. Equal numbers are sorted by name.
_SORT_AMOUNTS: Final[Mapping[str, Callable[[Measured], int]]] = {
    "cpu": lambda measured: measured.cpu_millicores or 0,
    "memory": lambda measured: measured.usage.memory_bytes if measured.usage else 0,
    "disk": lambda measured: measured.usage.disk_bytes if measured.usage else 0,
    "processes": lambda measured: measured.usage.processes if measured.usage else 0,
    "name": lambda _: 0,
}


class Meter:
    """Measures a selection of sandboxes, in one region or in all.

    Args:
        connection: The connection to the cluster.
        names: Names or ids of sandboxes; empty: all that have processes.
        labels: Only sandboxes with all of these labels.
        sort: A key of `_SORT_AMOUNTS`.
        all_regions: Whether to measure in all regions.
    """

    def __init__(
        self,
        connection: Connection,
        names: Sequence[str],
        labels: Mapping[str, str],
        sort: str,
        *,
        all_regions: bool = False,
    ) -> None:
        self._connection = connection
        self._names = set(names)
        self._labels = labels
        self._amount = _SORT_AMOUNTS[sort]
        self._all_regions = all_regions
        self._notices = RegionNotices()
        #: The last measurements, by the name of the region.
        self._latest: dict[str, list[Measured]] = {}
        #: Names that match no sandbox with processes.
        self._missing = set(names)

    async def measure(self) -> list[Measured]:
        """Measure the sandboxes twice, for their CPU usage, and return the second result."""

        async def once(connection: Connection, timeout_s: float) -> list[Measured]:
            async with aclosing(self._repeat(connection, timeout_s, _FIRST_INTERVAL_S)) as rounds:
                return await anext(rounds)

        if self._all_regions:
            answers, unreachable_regions = await ask_regions(self._connection, once)
        else:
            measurements = await once(self._connection, self._connection.timeout_s)
            answers = [(Region(), measurements)]
            unreachable_regions = []
        for region, answer in [*answers, *((each, None) for each in unreachable_regions)]:
            self._record(region, answer)
        return self._sorted()

    async def watch(self, every_s: float) -> AsyncIterator[list[Measured]]:
        """Yield measurements forever. Each region measures at its own pace."""
        if not self._all_regions:
            async for measurements in self._repeat(
                self._connection, self._connection.timeout_s, every_s
            ):
                self._record(Region(), measurements)
                yield self._sorted()
            return
        rounds = RegionWatch(self._connection, partial(self._repeat, every_s=every_s))
        async for region, answer in rounds:
            self._record(region, answer)
            if region.is_here:
                yield self._sorted()

    async def check_names(self) -> None:
        """Raise CliError if a name matches no sandbox in any state."""
        request = pb.ListSandboxesRequest()
        unreachable_regions = list[Region]()
        if self._all_regions:
            sandboxes, unreachable_regions = await list_everywhere(self._connection, request)
        else:
            sandboxes, _ = await list_sandboxes(self._connection, request)
        unknown = self._names - {text for each in sandboxes for text in (each.name, each.id)}
        if unknown and not unreachable_regions:
            raise CliError(f"no sandbox has this name: {', '.join(sorted(unknown))}")

    def raise_missing(self) -> None:
        """Raise CliError if a name matches no sandbox with processes, or a region is missing."""
        if self._missing or not self._names:
            self._notices.check_complete()
        if self._missing:
            listed = ", ".join(sorted(self._missing))
            wanted = "these labels and this name" if self._labels else "this name"
            raise CliError(f"no READY or PAUSED sandbox has {wanted}: {listed}")

    def _record(self, region: Region, measurements: list[Measured] | None) -> None:
        """Record the measurements of a region; None if it is unreachable or was removed."""
        self._notices.note(region)
        known = self._latest.pop(region.name, [])
        if measurements is not None:
            set_region((each.sandbox for each in measurements), region)
            self._latest[region.name] = measurements
        elif region.problem:
            self._latest[region.name] = [replace(each, error=LAST_KNOWN) for each in known]

    def _sorted(self) -> list[Measured]:
        measurements = (each for region in self._latest.values() for each in region)
        return sorted(measurements, key=lambda each: (-self._amount(each), name_order(each.name)))

    async def _repeat(
        self, connection: Connection, timeout_s: float, every_s: float
    ) -> AsyncGenerator[list[Measured], None]:
        """Yield the measurements in one region, from the second one on."""
        previous, _ = await measure(connection, await self._list(connection, timeout_s))
        await asyncio.sleep(min(_FIRST_INTERVAL_S, every_s))
        while True:
            sandboxes = await self._list(connection, timeout_s)
            usages, errors = await measure(connection, sandboxes)
            measurements = []
            for sandbox in sandboxes:
                usage = usages.get(sandbox.id)
                cpu = None if usage is None else _millicores(previous.get(sandbox.id), usage)
                error = _explain(errors.get(sandbox.node_id))
                measurements.append(
                    Measured(sandbox, usage, cpu, "" if usage is not None else error)
                )
            previous = usages
            yield measurements
            await asyncio.sleep(every_s)

    async def _list(self, connection: Connection, timeout_s: float) -> list[pb.Sandbox]:
        request = pb.ListSandboxesRequest(
            states=_STATES_WITH_PROCESSES, label_selector=self._labels
        )
        sandboxes, _ = await list_sandboxes(connection, request, timeout_s)
        if not self._names:
            return sandboxes
        selected = [each for each in sandboxes if {each.name, each.id} & self._names]
        self._missing -= {text for each in selected for text in (each.name, each.id)}
        return selected


def _explain(error: RemoteError | None) -> str:
    """Return why a node has sent no measurements; empty if there is no error."""
    if error is None:
        return ""
    if error.status_code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return f"the node did not answer within {MEASURE_TIMEOUT_S:g} s"
    return error.message


def _millicores(previous: pb.SandboxUsage | None, current: pb.SandboxUsage) -> int | None:
    """Return the CPU usage between two measurements, by the clock of the node."""
    if previous is None or not (previous.HasField("cpu_time") and current.HasField("cpu_time")):
        return None
    elapsed_ns = current.measure_time.ToNanoseconds() - previous.measure_time.ToNanoseconds()
    used_ns = current.cpu_time.ToNanoseconds() - previous.cpu_time.ToNanoseconds()
    # A difference is negative if the sandbox was created again, or the node's clock was changed.
    return round(1000 * used_ns / elapsed_ns) if elapsed_ns > 0 and used_ns >= 0 else None
