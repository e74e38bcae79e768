"""Writes the list of sandboxes for `prismctl ls`, once or with each change."""

import sys
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Final

from prism.region.v1.region_pb2 import Region
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.sandbox.views import (
    COLUMNS,
    LAST_KNOWN,
    PROJECT_COLUMN,
    SORT_KEYS,
    RegionNotices,
    consistency,
    state_of,
)
from prism_cli.settings import Format
from prism_cli.terminal.output import (
    Column,
    can_redraw,
    console,
    rich_table,
    table_rows,
    write_list,
    write_record,
)
from prism_client.aio.connection import Connection
from prism_client.aio.operations.nodes import list_nodes
from prism_client.aio.operations.regions import (
    RegionWatch,
    ask_regions,
    full_name,
    list_everywhere,
    set_region,
)
from prism_client.aio.watching import list_and_watch, list_sandboxes
from prism_client.sync.client import Client
from prism_client.sync.event_loop import iterate, run
from prism_contract.errors import NotFoundError
from prism_contract.names import shorten, validate_labels

#: How often the live table is drawn. Several changes may come between two frames.
_FRAMES_PER_S: Final = 4

if TYPE_CHECKING:
    from rich.console import ConsoleRenderable


class Listing:
    """A filtered and sorted list of sandboxes.

    Args:
        client: The connection to the cluster.
        output: The output format.
        labels: Only sandboxes with all of these labels.
        states: Only sandboxes in one of these states; empty: in any.
        node: Only sandboxes on this node, by name or id; empty: on any.
        sort: A key of `SORT_KEYS`.
        stale: Whether a stale read is acceptable.
        all_projects: Whether to list the sandboxes of all projects.
    """

    def __init__(
        self,
        client: Client,
        output: Format,
        labels: dict[str, str],
        states: list[str],
        node: str,
        sort: str,
        stale: bool,
        all_projects: bool = False,
    ) -> None:
        self._all_projects = all_projects
        self._columns = (PROJECT_COLUMN, *COLUMNS) if all_projects else COLUMNS
        self._client = client
        self._output = output
        self._labels = labels
        self._states = states
        self._node = node
        self._key = SORT_KEYS[sort]
        self._consistency = consistency(stale)
        self._sandboxes: dict[str, pb.Sandbox] = {}
        self._all_regions = False
        self._notices = RegionNotices()

    def run(self, follow: bool, *, all_regions: bool = False) -> None:
        """Write the list; with `follow`, also write each change until interrupted."""
        self._all_regions = all_regions
        # Only the leader lists nodes, and a stale list must work without one.
        if self._node and self._consistency != pb.CONSISTENCY_STALE:
            run(self._check_node())
        if not follow:
            self._list()
            is_filtered = self._labels or self._states or self._node
            write_list(
                self._output,
                self._sorted(),
                self._columns,
                lambda sandbox: sandbox.name,
                empty="no sandbox matches"
                if is_filtered
                else "no sandboxes; create one: prismctl create",
            )
            self._notices.check_complete()
        elif self._output is Format.TABLE and can_redraw(sys.stdout):
            self._write_live_table()
        elif self._output is Format.TABLE:
            self._write_growing_table()
        else:
            for sandbox in self._changes():
                write_record(self._output, sandbox, sandbox.name)

    async def _check_node(self) -> None:
        """Raise NotFoundError if the node does not exist, instead of showing an empty list."""

        async def has_node(connection: Connection, timeout_s: float) -> bool:
            if any(
                self._node in (it.id, it.name) for it in await list_nodes(connection, timeout_s)
            ):
                return True
            # A node that was removed can still have LOST sandboxes.
            lost = pb.ListSandboxesRequest(node=self._node, all_projects=self._all_projects)
            return bool((await list_sandboxes(connection, lost, timeout_s))[0])

        connection = self._client.connection
        if self._all_regions:
            answers, unreachable_regions = await ask_regions(connection, has_node)
            may_exist = bool(unreachable_regions) or any(answer for _, answer in answers)
        else:
            may_exist = await has_node(connection, connection.timeout_s)
        if not may_exist:
            raise NotFoundError(f"no node {shorten(self._node)}: see `prismctl node ls`")

    def _request(self) -> pb.ListSandboxesRequest:
        return pb.ListSandboxesRequest(
            label_selector=self._labels,
            states=[pb.SandboxState.Value(f"SANDBOX_STATE_{name}") for name in self._states],
            node=self._node,
            consistency=self._consistency,
            all_projects=self._all_projects,
        )

    def _list(self) -> None:
        connection = self._client.connection
        if self._all_regions:
            sandboxes, unreachable_regions = run(list_everywhere(connection, self._request()))
            for region in unreachable_regions:
                self._notices.note(region)
        else:
            sandboxes, _ = run(list_sandboxes(connection, self._request()))
        for sandbox in sandboxes:
            sandbox.name = full_name(sandbox)
            self._sandboxes[sandbox.id] = sandbox

    def _sorted(self) -> list[pb.Sandbox]:
        # The live table calls this in another thread. That is safe, since `sorted` copies first.
        return sorted(self._sandboxes.values(), key=self._key)

    def _matches(self, sandbox: pb.Sandbox) -> bool:
        """Apply the filters that the watch request does not have."""
        if self._states and state_of(sandbox) not in self._states:
            return False
        if any(sandbox.spec.labels.get(key) != value for key, value in self._labels.items()):
            return False
        return not self._node or self._node in (sandbox.node_id, sandbox.node_name)

    def _events(self) -> Iterator[tuple[Region, list[pb.Sandbox] | pb.Sandbox | None]]:
        """Yield lists and changes with their region, as `RegionWatch` does."""
        connection = self._client.connection
        request = self._request()
        # `_changes` applies these filters. Otherwise it could not tell whether a sandbox that is
        # missing from a new list was deleted, or has only changed its state, node or labels.
        # The server would also hide the change that removes a label.
        request.ClearField("label_selector")
        validate_labels(self._labels, "label_selector")
        request.ClearField("states")
        request.ClearField("node")
        if self._all_regions:
            return iterate(
                RegionWatch(
                    connection,
                    lambda regional, timeout_s: list_and_watch(regional, request, timeout_s),
                )
            )
        return ((Region(), each) for each in iterate(list_and_watch(connection, request)))

    def _changes(self, on_list: Callable[[], None] = lambda: None) -> Iterator[pb.Sandbox]:
        """Yield all sandboxes, and then each one that changes.

        A sandbox that no longer matches the filters is yielded once more. After a new list, only
        the differences are yielded. The sandboxes of an unreachable region keep their last known
        state.

        Args:
            on_list: Called after each time the sandboxes were listed.
        """
        for region, event in self._events():
            self._notices.note(region)
            if event is None:
                # The region was removed. Its sandboxes keep running, but are no longer listed.
                if not region.problem:
                    self._pop_region(region)
                continue
            sandboxes = event if isinstance(event, list) else [event]
            set_region(sandboxes, region)
            for sandbox in sandboxes:
                sandbox.name = full_name(sandbox)
            if not isinstance(event, list):
                yield from filter(self._apply, sandboxes)
                continue
            known = self._pop_region(region)
            self._sandboxes.update({each.id: each for each in sandboxes if self._matches(each)})
            on_list()
            for sandbox in sorted(sandboxes, key=self._key):
                before = known.pop(sandbox.id, None)
                if before is None and not self._matches(sandbox):
                    continue
                if before is None or before.revision != sandbox.revision:
                    yield sandbox
            for missing in known.values():
                yield pb.Sandbox(
                    id=missing.id,
                    name=missing.name,
                    project=missing.project,
                    state=pb.SANDBOX_STATE_DELETED,
                )

    def _pop_region(self, region: Region) -> dict[str, pb.Sandbox]:
        """Remove the sandboxes of a region from the list, and return them by id."""
        own = [each.id for each in self._sandboxes.values() if each.region == region.name]
        return {sandbox_id: self._sandboxes.pop(sandbox_id) for sandbox_id in own}

    def _apply(self, sandbox: pb.Sandbox) -> bool:
        """Update the list with a changed sandbox, and return whether the list has changed."""
        before = self._sandboxes.get(sandbox.id)
        if before is not None and before.revision >= sandbox.revision:
            return False  # a resumed stream may repeat changes
        deleted = sandbox.state == pb.SANDBOX_STATE_DELETED
        if self._matches(sandbox) and not deleted:
            self._sandboxes[sandbox.id] = sandbox
            return True
        return self._sandboxes.pop(sandbox.id, None) is not None or (
            deleted and self._matches(sandbox)
        )

    def _write_growing_table(self) -> None:
        """Write a table, and then add a line for each change."""
        titles = [column.title for column in self._columns]
        widths: list[int] = []

        def write_line(cells: Iterable[str]) -> None:
            padded = (f"{cell:<{width}}" for cell, width in zip(cells, widths, strict=True))
            sys.stdout.write("  ".join(padded).rstrip() + "\n")
            sys.stdout.flush()

        def write_titles() -> None:
            if widths:
                return
            rows = table_rows(self._sorted(), self._columns)
            # Later lines may need more space than the first ones.
            minimums = (*((12,) if self._all_projects else ()), 24, 9, 12, 10, 4, 0)
            widths.extend(
                max(minimum, *map(len, cells))
                for minimum, cells in zip(minimums, zip(titles, *rows, strict=True), strict=True)
            )
            write_line(titles)

        for sandbox in self._changes(write_titles):
            write_line(*table_rows([sandbox], self._columns))

    def _write_live_table(self) -> None:
        """Draw the table in place, several times a second so that the ages are current."""
        from rich.live import Live

        *columns, last = self._columns

        def reason(sandbox: pb.Sandbox) -> str:
            return LAST_KNOWN if sandbox.region in self._notices.silent else last.value(sandbox)

        def draw() -> "ConsoleRenderable":
            return rich_table(self._sorted(), [*columns, Column(last.title, reason)])

        with Live(
            get_renderable=draw,
            console=console(),
            refresh_per_second=_FRAMES_PER_S,
            vertical_overflow="visible",
        ):
            for _ in self._changes():
                pass
