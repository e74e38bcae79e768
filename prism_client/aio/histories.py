"""The histories of sandboxes: their steps, each with its command, its output and its files."""

import shlex
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Final, Literal, SupportsFloat, cast

from prism.history.v1 import history_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.history_models import HistoryInfo, HistoryList
from prism_client.aio.models import to_datetime
from prism_client.aio.operations.histories import (
    annotate_history,
    delete_history,
    get_history,
    list_histories,
    list_steps,
)
from prism_client.aio.results import Usage
from prism_client.aio.snapshot_files import AsyncDiff, AsyncSnapshot, compare
from prism_client.arguments import check_list, check_text, check_texts
from prism_client.enums import enum_name
from prism_client.errors import IncompleteListError
from prism_contract.errors import InvalidArgumentError, NotFoundError
from prism_contract.image_names import step_name
from prism_contract.names import validate_name

StepKind = Literal["command", "file_call", "mark", "turn", "save", "notice", "start", "end"]
#: The options between a shell and its script, such as -c. E2B and Inspect ask for a login shell.
_SCRIPT_OPTIONS: Final = (("-c",), ("-lc",), ("-l", "-c"), ("--login", "-c"))
#: The programs for which these options are followed by a script.
_SHELLS: Final = ("sh", "ash", "bash", "dash", "fish", "ksh", "zsh")
#: Each page of a long search can have another warning. A message has only this many.
_WARNINGS_MAX: Final = 3


def kind_of(step: pb.Step) -> StepKind:
    """Return the kind of a step as a word."""
    return cast("StepKind", enum_name(pb.StepKind.DESCRIPTOR, step.kind).lower())


def command_of(step: pb.Step) -> str:
    """Return the command of a step as a string, or "". For `sh -c`, return only the script."""
    argv = step.argv
    if step.kind in (pb.STEP_KIND_MARK, pb.STEP_KIND_TURN, pb.STEP_KIND_NOTICE):  # plain texts
        return " ".join(argv)
    is_script = tuple(argv[1:-1]) in _SCRIPT_OPTIONS and argv[0].rpartition("/")[2] in _SHELLS
    return argv[-1] if is_script else shlex.join(argv)


class Omissions:
    """Collects what the pages of a search say that they lack."""

    def __init__(self) -> None:
        #: For each warning, whether only limits have caused it.
        self._warnings: dict[str, bool] = {}

    def add(self, page: pb.ListHistoriesResponse | pb.ListStepsResponse) -> None:
        """Record the warning of a page, if it has one."""
        if page.warning:
            self._warnings[page.warning] = page.is_limited

    @property
    def warning(self) -> str:
        """The first warnings, those of outages first. Empty if nothing is missing."""
        return "; ".join(sorted(self._warnings, key=self._warnings.__getitem__)[:_WARNINGS_MAX])

    def check(self, title: str, result: object) -> None:
        """Raise `IncompleteListError` with the result if a page had a warning."""
        if self._warnings:
            is_limited = all(self._warnings.values())
            raise IncompleteListError(f"{title}: {self.warning}", result, is_limited=is_limited)


async def read_history(
    connection: Connection, sandbox: str, first: int, search: str
) -> "list[AsyncStep]":
    """Return the steps of a sandbox with an id or a name."""
    region, _, sandbox = check_text("sandbox", sandbox).rpartition("/")
    if region:  # an old id does not name its region
        connection = connection.in_region(validate_name(region, "region"))
    # Use the id from here on, because another sandbox can take the name between two pages.
    history = await get_history(connection, sandbox)
    steps_request = pb.ListStepsRequest(
        sandbox=history.sandbox_id, first_step=first, search=check_text("search", search)
    )
    steps: list[AsyncStep] = []
    omissions = Omissions()
    async for page in list_steps(connection, steps_request):
        steps += (AsyncStep(connection, history.sandbox_id, it) for it in page.steps)
        omissions.add(page)
    if omissions.warning and not (first or search or steps):
        text = f"the history of sandbox {history.sandbox_name} cannot be read: {omissions.warning}"
        raise NotFoundError(text, reason="HISTORY_UNREACHABLE")
    omissions.check(f"steps of {history.sandbox_name} may be missing", steps)
    return steps


class AsyncStep:
    """A step in a sandbox's history: a command, a file operation that writes, a start or an end.

    Example:
        for step in await prism.history(sandbox.id):
            print(step.command, step.exit_code, (await step.diff()).changed)
        again = await prism.create(snapshot=step.snapshot)
    """

    def __init__(self, connection: Connection, sandbox_id: str, step: pb.Step) -> None:
        self._connection = connection
        self._sandbox_id = sandbox_id
        self._step = step

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.number}: {(self.command or self.message)[:60]!r}>"

    @property
    def number(self) -> int:
        """The step number. The start of the sandbox is 0. A recovery can skip numbers."""
        return self._step.number

    @property
    def kind(self) -> StepKind:
        """One of "command", "file_call", "mark", "turn", "save", "notice", "start" and "end"."""
        return kind_of(self._step)

    @property
    def command(self) -> str:
        """The command, the file call such as "write main.py", or a mark's text. Else empty."""
        return command_of(self._step)

    @property
    def argv(self) -> list[str]:
        """The command as a program with its arguments."""
        return [*self._step.argv]

    @property
    def message(self) -> str:
        """Why the sandbox has started or ended, or why a file call has failed."""
        return self._step.message

    @property
    def exit_code(self) -> int | None:
        """Exit status of the command; None for other steps, or if the sandbox has ended first."""
        return self._step.exit.exit_code if self._step.HasField("exit") else None

    @property
    def reason(self) -> str:
        """Why a command or file call has failed; SANDBOX_RESTORED for the start of a recovery."""
        return self._step.exit.reason or self._step.reason

    @property
    def output(self) -> str:
        """The end of standard output and standard error, without the values of secrets."""
        return self._step.output.decode(errors="replace")

    @property
    def start_time(self) -> datetime:
        """When the step began."""
        return to_datetime(self._step.start_time)

    @property
    def end_time(self) -> datetime:
        """When the step ended."""
        return to_datetime(self._step.end_time)

    @property
    def usage(self) -> Usage | None:
        """The sandbox's resource usage during the command; None if it is not known."""
        return Usage.from_exit(self._step.exit)

    @property
    def changed_paths(self) -> list[str]:
        """Up to 100 of the paths that the step wrote or removed. `diff` returns all of them."""
        return [*self._step.changed_paths]

    @property
    def programs(self) -> list[str]:
        """The other programs that were running after the step, except for the start command."""
        return [*self._step.programs]

    @property
    def overlaps(self) -> bool:
        """Whether other commands ran at the same time, so that the step includes their changes."""
        return self._step.overlaps

    @property
    def gap(self) -> str:
        """Why the step's files were not saved, such as a full quota. Empty if they were saved."""
        return self._step.gap

    @property
    def snapshot(self) -> AsyncSnapshot:
        """The snapshot after this step. Read its files, or create or restore a sandbox from it.

        If the step has a `gap`, a start from the snapshot fails with the reason STEP_HAS_GAP.
        """
        return AsyncSnapshot(step_name(self._sandbox_id, self.number), self._connection)

    async def diff(self, *, path: str = "/") -> AsyncDiff:
        """Return the changes since the most recent earlier step whose files were saved.

        Args:
            path: Compare only this directory or file.

        Raises:
            WrongStateError: The step has a `gap`; the reason is STEP_HAS_GAP.
        """
        name = str(self.snapshot)
        return await compare(
            self._connection, self._step.previous_snapshot or name, path, snapshot=name
        )


class AsyncHistories:
    """The histories of the project's sandboxes. `Prism.history` returns the steps of one."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def __repr__(self) -> str:
        return f"<{type(self).__name__}>"

    async def list(
        self,
        *,
        labels: Mapping[str, str] | None = None,
        filter: str = "",
        order_by: str = "",
        changed: str = "",
        limit: int | None = None,
    ) -> HistoryList:
        """Return the histories that match. The entry of a running sandbox can be out of date.

        Args:
            labels: Only the histories of sandboxes that had all of these labels.
            filter: A condition, such as `scores.reward < 1 AND metadata.task = "HumanEval/0"`.
            order_by: A field, and optionally "desc", such as "cpu_s desc". Default: newest first.
            changed: Only histories in which a step has written or removed a path that matches this
                pattern, such as "/repo/tests/*".
            limit: Return at most this many. Default: all.

        Raises:
            InvalidArgumentError: The filter, the order, the pattern or the limit is invalid.
            IncompleteListError: Histories may be missing. Its `result` has those that were found.
        """
        if limit is not None and limit < 1:
            raise InvalidArgumentError("limit: must be at least 1, or None for all", field="limit")
        request = pb.ListHistoriesRequest(
            label_selector=check_texts("labels", labels),
            filter=check_text("filter", filter),
            order_by=check_text("order_by", order_by),
            changed=check_text("changed", changed),
        )
        found = HistoryList()
        omissions = Omissions()
        async for page in list_histories(self._connection, request, limit):
            found.extend(map(HistoryInfo.from_proto, page.histories))
            found.total_size = found.total_size or page.total_size
            omissions.add(page)
        found.warning = omissions.warning
        omissions.check("the search is incomplete", found)
        return found

    async def annotate(
        self,
        sandbox: str,
        *,
        scores: Mapping[str, float] | None = None,
        metadata: Mapping[str, str] | None = None,
        remove: Sequence[str] = (),
    ) -> None:
        """Set scores and metadata of a history, also after its sandbox was deleted.

        Other keys keep their values. Copies of the sandbox inherit neither scores nor metadata.

        Args:
            sandbox: Id or name of the sandbox.
            scores: Finite numbers, such as `{"reward": 0.5}`.
            metadata: Any texts, such as `{"task": "HumanEval/0"}`.
            remove: What to remove, such as `["scores.reward", "metadata.task"]`.

        Raises:
            NotFoundError: The sandbox has no history, or its history has expired.
            InvalidArgumentError: A key or a number is invalid, or there are too many.
        """
        check_list("remove", remove)
        request = pb.AnnotateHistoryRequest(
            sandbox=check_text("sandbox", sandbox),
            scores=_check_scores({} if scores is None else scores),
            metadata=check_texts("metadata", metadata),
            remove=[check_text("remove", each) for each in remove],
        )
        await annotate_history(self._connection, request)

    async def get(self, sandbox: str) -> HistoryInfo:
        """Return the history of the sandbox with an id or a name.

        Raises:
            NotFoundError: The sandbox has no history, or its history has expired.
        """
        history = await get_history(self._connection, check_text("sandbox", sandbox))
        return HistoryInfo.from_proto(history)

    async def delete(self, sandbox: str) -> None:
        """Remove the history of a deleted sandbox. Sandboxes that started from its steps stay.

        Raises:
            NotFoundError: The sandbox has no history.
            WrongStateError: The sandbox still exists.
        """
        await delete_history(self._connection, check_text("sandbox", sandbox))


def _check_scores(scores: object) -> dict[str, float]:
    """Convert scores to floats. Trainers often have the numbers of NumPy or PyTorch."""
    if isinstance(scores, Mapping) and all(isinstance(it, SupportsFloat) for it in scores.values()):
        return {check_text("scores", key): float(value) for key, value in scores.items()}
    raise TypeError(f'scores: {scores!r} must be a dictionary of numbers, such as {{"reward": 1}}')
