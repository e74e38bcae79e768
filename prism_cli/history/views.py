"""Formats histories and their steps. Most of the text comes from a sandbox, so it is untrusted."""

import posixpath
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC
from typing import Final

from prism.history.v1 import history_pb2 as pb

from prism_cli.sandbox.protection import describe_protection
from prism_cli.signals import signal_name
from prism_cli.terminal.errors import without_colors
from prism_cli.terminal.output import Column, format_age, format_time, titled_lines
from prism_cli.terminal.quantities import format_bytes, format_duration
from prism_client.aio.histories import command_of
from prism_contract.errors import OutcomeUnknownError, SandboxRestoredError
from prism_contract.escaping import escape_controls
from prism_contract.limits import UNCOPIED_STEPS_MAX

#: A list cuts a command after this many characters.
_COMMAND_LENGTH: Final = 100
#: A list cuts a file name after this many characters.
_FILE_LENGTH: Final = 20
#: A list cuts the name of a task after this many characters.
_TASK_LENGTH: Final = 40
#: Explains the jump in the numbers of a list of steps.
_SKIPPED: Final = (
    "a recovery skips numbers; the last calls before it may be unlisted if they changed no file"
)


# ── Histories ────────────────────────────────────────────────────────────────────────────────────


def _last_status(history: pb.History) -> str:
    return str(history.last_exit_code) if history.HasField("last_exit_code") else ""


def _pairs(texts: Mapping[str, str]) -> list[str]:
    return [f"{key}={texts[key]}" for key in sorted(texts)]


def _scores(history: pb.History, digits: int = 15) -> list[str]:
    keys = sorted(history.scores, key=lambda key: (key != "reward", key))
    return [f"{key}={history.scores[key]:.{digits}g}" for key in keys]


def _first_scores(history: pb.History) -> str:
    scores = _scores(history, digits=6)
    return ",".join([*scores[:2], "…"] if len(scores) > 2 else scores)


def _fault(history: pb.History) -> str:
    if "repeated_as" in history.metadata:
        return "repeated"
    if history.cluster_fault or not history.recoveries:
        return history.cluster_fault
    if history.noticed_recoveries:
        return "noticed"
    return "resumed" if history.resumed_recoveries else "hidden"


def _recoveries(history: pb.History) -> str:
    noticed = history.noticed_recoveries
    resumed = history.resumed_recoveries
    hidden = history.recoveries - noticed - resumed
    return f"{hidden} hidden, {resumed} resumed, {noticed} noticed by a caller"


def metadata_column(key: str) -> Column:
    """Return a column with one text of the metadata."""
    return Column(key.upper(), lambda it: _truncate(it.metadata.get(key, ""), _TASK_LENGTH))


HISTORY_COLUMNS: Final = (
    Column("NAME", lambda history: history.sandbox_name),
    Column("ID", lambda history: history.sandbox_id, is_minor=True),
    metadata_column("task"),
    Column("SCORES", _first_scores),
    Column("FAULT", _fault),
    Column("COMMANDS", lambda history: str(history.commands), is_minor=True),
    Column("CPU", lambda history: format_duration(history.cpu_s), is_minor=True),
    Column("AGE", lambda history: format_age(history.create_time)),
    Column("GAPS", lambda history: str(history.gaps or ""), is_minor=True),
    Column("SIZE", lambda history: format_bytes(history.data_bytes), is_minor=True),
    Column("LABELS", lambda history: ",".join(_pairs(history.labels)), is_minor=True),
)


def history_facts(history: pb.History) -> list[tuple[str, str]]:
    """Return the lines of `history info` as titles and texts."""
    expires = history.HasField("expire_time")
    parent = history.parent
    facts: list[tuple[str, str]] = []
    if history.warning:
        facts.append(("Warning", f"the numbers may be too low: {history.warning}"))
    facts += [
        ("Sandbox", f"{history.sandbox_name} ({history.sandbox_id})"),
        ("Image", history.image or "host"),
        *titled_lines("Labels", _pairs(history.labels)),
        *titled_lines("Scores", _scores(history)),
        *titled_lines("Metadata", _pairs(history.metadata)),
    ]
    if parent.sandbox_id:
        facts.append(("Parent", f"step {parent.step} of {parent.sandbox_id}"))
    if history.cluster_fault:
        facts.append(("Cluster fault", history.cluster_fault))
    if history.recoveries:
        facts.append(("Recoveries", _recoveries(history)))
    if history.turns:
        facts.append(("Turns", str(history.turns)))
    return [
        *facts,
        ("Last step", str(history.last_step)),
        ("Commands", f"{history.commands}, of which {history.failed_commands} failed"),
        ("Last exit", _last_status(history) or "-"),
        ("Duration", format_duration(history.duration_s)),
        ("CPU time", format_duration(history.cpu_s)),
        ("Peak memory", format_bytes(history.peak_memory_bytes)),
        ("Gaps", str(history.gaps)),
        ("Size", format_bytes(history.data_bytes)),
        ("Protection", describe_protection(history)),
        ("Created", format_time(history.create_time)),
        ("Updated", format_time(history.update_time)),
        (
            "Expires",
            format_time(history.expire_time) if expires else "not while the sandbox exists",
        ),
    ]


# ── Steps ────────────────────────────────────────────────────────────────────────────────────────


def is_skipped(number: int, next_step: pb.Step) -> bool:
    """Return whether a recovery has skipped a number. `next_step` is the first step after it."""
    is_start = next_step.kind == pb.STEP_KIND_START
    is_recovery = is_start and next_step.reason == SandboxRestoredError.reason
    return is_recovery and 0 < next_step.number - number <= UNCOPIED_STEPS_MAX


def with_lost(steps: Iterable[pb.Step]) -> Iterator[pb.Step]:
    """Yield the steps, with a placeholder step (without a kind) for each run of lost steps."""
    expected = 0
    for step in steps:
        if (count := step.number - expected) > 0 and not is_skipped(expected, step):
            text = "this step is" if count == 1 else f"steps {expected} to {step.number - 1} are"
            yield pb.Step(number=expected, message=f"{text} lost")
        yield step
        expected = step.number + 1


def _truncate(text: str, length: int) -> str:
    return text if len(text) <= length else f"{text[: length - 1]}…"


def _start_time(step: pb.Step) -> str:
    if not step.HasField("start_time"):
        return ""
    return f"{step.start_time.ToDatetime(UTC).astimezone():%H:%M:%S}"


def _duration(step: pb.Step) -> str:
    if not step.argv or step.kind not in (pb.STEP_KIND_COMMAND, pb.STEP_KIND_FILE_CALL):
        return ""
    seconds = (step.end_time.ToNanoseconds() - step.start_time.ToNanoseconds()) / 1e9
    return f"{seconds:.1f}s" if 1 <= seconds < 10 else format_duration(seconds)


def _status(step: pb.Step) -> str:
    if step.HasField("exit"):
        ended = step.exit
        return ended.reason or (signal_name(ended.signal) if ended.signal else str(ended.exit_code))
    if step.kind == pb.STEP_KIND_FILE_CALL and step.reason:
        return "unknown" if step.reason == OutcomeUnknownError.reason else "failed"
    if step.kind == pb.STEP_KIND_MARK:
        return "claimed"
    if step.kind == pb.STEP_KIND_TURN:
        return "turn"
    if step.kind == pb.STEP_KIND_NOTICE and step.argv:
        return "interrupted"
    return "unknown" if step.kind == pb.STEP_KIND_COMMAND else ""


def _memory(step: pb.Step) -> str:
    return format_bytes(size) if (size := step.exit.usage.peak_memory_bytes) else ""


def _files(step: pb.Step) -> str:
    """Return the name of the first changed file and the number of the others, such as `a.py +2`."""
    if step.gap or not step.kind:
        return "GAP"
    if not step.changed_paths:
        return str(step.changed_count or "")
    count = step.changed_count - step.generated_count
    if step.generated_count and not count:
        return f"({step.generated_count} generated)"
    name = _truncate(posixpath.basename(step.changed_paths[0]), _FILE_LENGTH)
    return f"{name} +{count - 1}" if count > 1 else name


def _command_or_message(step: pb.Step) -> str:
    if not step.argv or step.kind == pb.STEP_KIND_NOTICE:  # a notice's message names its commands
        return f"[{step.message}]"
    return ("[resumed] " if step.resumes else "") + _truncate(command_of(step), _COMMAND_LENGTH)


def _overlaps(step: pb.Step) -> bool:
    """Return whether an overlap is worth a mark. A turn always overlaps with its agent."""
    return step.overlaps and step.kind != pb.STEP_KIND_TURN


STEP_COLUMNS: Final = (
    Column("STEP", lambda step: f"{step.number}{'*' if _overlaps(step) else ''}"),
    Column("TIME", _start_time),
    Column("TOOK", _duration),
    Column("EXIT", _status),
    Column("MEMORY", _memory),
    Column("FILES", _files),
    Column("COMMAND", _command_or_message),
)


def legend(steps: Iterable[pb.Step]) -> list[str]:
    """Return the explanations of the marks in a list of steps."""
    lines: dict[str, None] = {}
    expected = 0
    for step in steps:
        if is_skipped(expected, step):
            lines[_SKIPPED] = None
        expected = step.number + 1
        if _overlaps(step):
            lines["*: other commands or marks came at the same time, and may share its changes"] = (
                None
            )
        if step.gap and step.snapshot:
            lines[f"GAP: only a part of the files was saved: {step.gap}"] = None
        elif step.gap:
            lines[f"GAP: the changes are in the next step that has files: {step.gap}"] = None
    return [*lines]


def step_facts(step: pb.Step) -> list[tuple[str, str]]:
    """Return the lines about one step, without its output, as titles and texts."""
    usage = step.exit.usage
    more = step.changed_count - len(step.changed_paths)
    cpu_s = usage.cpu_time.ToNanoseconds() / 1e9
    ends_programs = step.kind in (pb.STEP_KIND_START, pb.STEP_KIND_END)
    command = command_of(step).removesuffix("\n")
    lines = [
        ("Message", step.message),
        ("Resumed", "the agent has continued its session after a recovery" if step.resumes else ""),
        ("Started", format_time(step.start_time)),
        ("Took", _duration(step)),
        ("Exit", _status(step)),
        ("CPU time", format_duration(cpu_s) if step.exit.HasField("usage") else ""),
        ("Memory", _memory(step)),
        ("Out of memory", f"{usage.oom_kills} processes were killed" if usage.oom_kills else ""),
        ("Overlaps", "other commands or marks came at the same time" if step.overlaps else ""),
        *titled_lines("Ended programs" if ends_programs else "Also running", [*step.programs]),
        ("Gap", step.gap),
        ("Snapshot", step.snapshot),
        ("Before it", step.previous_snapshot),
        *titled_lines(
            "Changed", [*step.changed_paths, *([f"and {more:,} more"] if more > 0 else [])]
        ),
    ]
    return [
        ("Step", str(step.number)),
        *titled_lines("Command", command.split("\n") if command else []),
        *((title, text) for title, text in lines if text),
    ]


def block(title: str, data: bytes) -> str:
    """Return output or a patch under a title, escaped and indented because it is untrusted."""
    text = without_colors(data.decode(errors="replace")).replace("\r\n", "\n")
    lines = escape_controls(text, "\t\n").removesuffix("\n").split("\n")
    return f"\n{title}:\n" + "".join(f"  {line}\n" for line in lines)
