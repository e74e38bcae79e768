"""Texts for sandboxes: the columns of lists, and the lines of `sandbox info`."""

import json
import re
import shlex
from collections.abc import Callable
from typing import Any, Final

from prism.region.v1.region_pb2 import Region
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.signals import signal_name
from prism_cli.terminal.errors import CliError, print_message
from prism_cli.terminal.output import Column, format_age, format_time, name_order, titled_lines
from prism_cli.terminal.quantities import format_bytes, format_cpu, format_duration
from prism_client.aio.operations.regions import describe_unreachable
from prism_client.aio.watching import PULLING_IMAGE
from prism_client.enums import state_name
from prism_client.hardening import describe_hardening
from prism_client.spec_texts import describe_mount, describe_network, describe_secret
from prism_contract.image_names import forked_from
from prism_contract.numerals import parse_integer
from prism_contract.quantities import PRIORITIES

#: The fake runtime is marked wherever it is shown, because it isolates nothing.
FAKE_RUNTIME: Final = "fake (runs nothing)"
#: Marks a sandbox in a table while its region does not answer.
LAST_KNOWN: Final = "last known state"

#: The progress of a pull in the message of a sandbox, such as `120 of 310 MB`.
_PULLED: Final = re.compile(r"([0-9]{1,20}) of ([0-9]{1,20}) MB")
#: Characters of the progress bar of a pull.
_BAR_WIDTH: Final = 20
#: For each value of `ls --sort` the key to sort by.
SORT_KEYS: Final[dict[str, Callable[[pb.Sandbox], Any]]] = {
    "name": lambda sandbox: (name_order(sandbox.name), sandbox.id),
    "age": lambda sandbox: (sandbox.create_time.ToNanoseconds(), name_order(sandbox.name)),
    "state": lambda sandbox: (sandbox.state, name_order(sandbox.name)),
    "node": lambda sandbox: (name_order(node_of(sandbox)), name_order(sandbox.name)),
}


def runtime_name(name: str) -> str:
    """Return the display name of a runtime."""
    return FAKE_RUNTIME if name == "fake" else name


def node_of(sandbox: pb.Sandbox) -> str:
    """Return the name of the sandbox's node, or the id if the name is not known."""
    return sandbox.node_name or sandbox.node_id


def state_of(sandbox: pb.Sandbox) -> str:
    """Return the name of the sandbox's state, such as READY."""
    return state_name(sandbox.state)


def _reason(sandbox: pb.Sandbox) -> str:
    """Return the reason for the state. For a pending sandbox, return the first node's refusal."""
    if sandbox.state == pb.SANDBOX_STATE_PENDING and sandbox.placement:
        return f"{sandbox.placement[0].node_name}: {sandbox.placement[0].reason}"
    if sandbox.state == pb.SANDBOX_STATE_PENDING and not sandbox.reason:
        return sandbox.message
    return sandbox.reason


PROJECT_COLUMN: Final = Column("PROJECT", lambda sandbox: sandbox.project or "default")
COLUMNS: Final = (
    Column("NAME", lambda sandbox: sandbox.name),
    Column("STATE", state_of),
    Column("NODE", node_of),
    Column("RUNTIME", lambda sandbox: runtime_name(sandbox.runtime), is_minor=True),
    Column("AGE", lambda sandbox: format_age(sandbox.create_time)),
    Column("REASON", _reason),
)


class RegionNotices:
    """Reports on standard error when a region becomes unreachable, and when it is back.

    Attributes:
        silent: Names of the regions that do not answer.
    """

    def __init__(self) -> None:
        self.silent: set[str] = set()

    def note(self, region: Region) -> None:
        """Record the state of a region, and print it if it has changed."""
        if region.problem and region.name not in self.silent:
            self.silent.add(region.name)
            print_message(describe_unreachable(region))
        elif not region.problem and region.name in self.silent:
            self.silent.remove(region.name)
            is_known = bool(region.api_addresses)
            print_message(f"region {region.name} {'answers again' if is_known else 'was removed'}")

    def check_complete(self) -> None:
        """Raise CliError if a list that was written lacks a region."""
        if self.silent:
            raise CliError(f"the list is incomplete: it lacks {', '.join(sorted(self.silent))}")


def describe_status(info: pb.ExecInfo) -> str:
    """Return the status of a command, such as `running`, `exited 0` or `SIGKILL (TIMEOUT)`."""
    if info.running:
        return "running"
    if not info.HasField("exit"):
        return "ended with the sandbox"
    status = signal_name(info.exit.signal) if info.exit.signal else f"exited {info.exit.exit_code}"
    reason = info.exit.reason or ("OOM kill" if info.exit.usage.oom_kills else "")
    return f"{status} ({reason})" if reason else status


def _describe_main(wanted: pb.StartCommand, main: pb.ExecInfo | None) -> str:
    """Return the status of the image's own command, such as `exited 1, 3s ago: python3 app.py`."""
    if main is None:
        arguments = shlex.join(wanted.args)
        return "the command of the image" + (arguments and f", with {arguments}")
    status = describe_status(main)
    if main.running:
        status += f" for {format_age(main.start_time)}"
    elif main.HasField("end_time"):
        status += f", {format_age(main.end_time)} ago"
    return f"{status}: {shlex.join(main.argv)}"


def info_rows(
    sandbox: pb.Sandbox, main: pb.ExecInfo | None = None, protection: str = ""
) -> list[tuple[str, str]]:
    """Return the lines of `sandbox info` as titles and texts. An empty title continues a list.

    Args:
        sandbox: The sandbox.
        main: The exec of the image's own command; None if it is not known.
        protection: Whether its steps would survive the loss of its node; empty without a history.
    """
    spec = sandbox.spec
    lines = [("Name", sandbox.name), ("Id", sandbox.id), ("State", _describe_state(sandbox))]
    lines += _placement(sandbox)
    if sandbox.node_id:
        lines.append(("Node", f"{node_of(sandbox)} ({sandbox.node_id})"))
    if sandbox.runtime:
        lines.append(("Runtime", runtime_name(sandbox.runtime)))
    original = forked_from(spec.image)
    lines.append(("Image", f"fork of {original}" if original else spec.image or "host"))
    if spec.HasField("start_command"):
        lines.append(("Start command", _describe_main(spec.start_command, main)))
    if spec.start_command.stateless:
        lines.append(("Stateless", "yes: a recovery may hide a restart of the start command"))
    if check := spec.start_command.ready_command or spec.start_command.ready_port:
        lines.append(("Ready check", str(check)))
    lines += (("Lost program", it) for it in sandbox.lost_programs)
    lines.append(("Limits", _limits(spec.limits, sandbox.usage.limits)))
    if sandbox.HasField("usage"):
        lines.append(("Usage", describe_usage(sandbox.usage)))
    lines += _times(sandbox)
    if spec.HasField("idle_timeout"):
        idle_s = spec.idle_timeout.ToTimedelta().total_seconds()
        action = {pb.ON_IDLE_STOP: ", then it stops", pb.ON_IDLE_PAUSE: ", then it pauses"}
        lines.append(("Idle timeout", format_duration(idle_s) + action.get(spec.on_idle, "")))
    for title, pairs in (
        ("Labels", spec.labels),
        ("Environment", spec.env),
        ("Node selector", spec.node_selector),
    ):
        lines += titled_lines(title, (f"{key}={_value(pairs[key])}" for key in sorted(pairs)))
    lines += titled_lines("Volumes", map(describe_mount, spec.volumes))
    lines += titled_lines("Mounts", map(describe_mount, spec.mounts))
    lines += titled_lines("Hardening", describe_hardening(spec))
    for position, use in enumerate(spec.secrets):
        hosts = f" (only for {', '.join(use.hosts)})" if use.hosts else ""
        lines.append(("" if position else "Secrets", describe_secret(use) + hosts))
    if spec.devices:
        lines.append(("Devices", ", ".join(f"{spec.devices[k]} {k}" for k in sorted(spec.devices))))
    if spec.network.mode == pb.NETWORK_MODE_EGRESS:
        lines += titled_lines("Allowed network", describe_network(spec.network))
    elif not spec.network.HasField("private"):
        lines.append(("Network", "only the model" if spec.model else "none"))
    if spec.model:
        lines.append(("Model", spec.model))
    if spec.on_node_loss == pb.ON_NODE_LOSS_RESCHEDULE:
        lines.append(("On node loss", f"reschedule, without its files (epoch {sandbox.epoch})"))
    elif spec.on_node_loss == pb.ON_NODE_LOSS_RESTORE:
        lines.append(("On node loss", f"restore from its history (epoch {sandbox.epoch})"))
    elif spec.history.ToNanoseconds():
        lines.append(("On node loss", "the sandbox is lost; only its steps stay"))
    if spec.unprotected_reason:
        lines.append(("Not restorable", spec.unprotected_reason))
    if sandbox.HasField("restored_step"):
        lines.append(("Restored", f"it has last gone back to step {sandbox.restored_step}"))
    if retention_s := spec.history.ToNanoseconds() / 1e9:
        lines.append(("History", f"kept for {format_duration(retention_s)} after it is removed"))
        if spec.mark_port:
            lines.append(("Marks", f"POST http://127.0.0.1:{spec.mark_port}"))
    if protection:
        lines.append(("Protection", protection))
    if spec.priority:
        names = {number: name for name, number in PRIORITIES.items()}
        lines.append(("Priority", names.get(spec.priority, str(spec.priority))))
    if spec.on_preemption == pb.ON_PREEMPTION_REQUEUE:
        condition = " if it is in a gang" if sandbox.can_save_memory else ""
        lines.append(("On preemption", f"requeue, without its files{condition}"))
    elif spec.on_preemption == pb.ON_PREEMPTION_DELETE:
        lines.append(("On preemption", "delete"))
    if sandbox.preemption:
        lines.append(("Preemption", sandbox.preemption))
    lines.append(("Revision", str(sandbox.revision)))
    return lines


def _value(text: str) -> str:
    shown = text if text.isprintable() else json.dumps(text)
    return shown if len(shown) <= 200 else f"{shown[:200]}…"


def _describe_state(sandbox: pb.Sandbox) -> str:
    words = ", ".join(part for part in (sandbox.reason, sandbox.message) if part)
    if sandbox.state == pb.SANDBOX_STATE_PENDING and not words:
        words = "no node has been chosen yet"
    if sandbox.state == pb.SANDBOX_STATE_LOST:
        words = f"{words or 'its node is lost'}, last seen {format_time(sandbox.last_seen_time)}"
    return f"{state_of(sandbox)}: {words}" if words else state_of(sandbox)


def _placement(sandbox: pb.Sandbox) -> list[tuple[str, str]]:
    """Return for each node why it does not take the sandbox, if the sandbox is PENDING."""
    if sandbox.state != pb.SANDBOX_STATE_PENDING:
        return []
    if not sandbox.placement:
        return [("Waits for", "a node; see prismctl node ls")]
    refusals = (f"{each.node_name or each.node_id}: {each.reason}" for each in sandbox.placement)
    return titled_lines("Waits for", refusals)


def _limits(limits: pb.Limits, in_force: pb.Limits) -> str:
    """Return the limits of a sandbox.

    Args:
        limits: The limits that it should have.
        in_force: The limits in force, as measured by its node; empty if the sandbox does not run.
    """
    parts = []
    if limits.cpu_millicores:
        parts.append(f"cpu {format_cpu(limits.cpu_millicores)}")
    if limits.memory_bytes:
        parts.append(f"memory {format_bytes(limits.memory_bytes)}")
    if limits.disk_bytes:
        parts.append(f"disk {format_bytes(limits.disk_bytes)}")
    if limits.processes_max:
        parts.append(f"processes {limits.processes_max}")
    if in_force.open_files_max:
        parts.append(f"open files {in_force.open_files_max}")
    elif limits.open_files_max:  # the node's own limit can be lower
        parts.append(f"open files up to {limits.open_files_max}")
    if limits.reserved_cpu_millicores:
        parts.append(f"reserved cpu {format_cpu(limits.reserved_cpu_millicores)}")
    if limits.reserved_memory_bytes:
        parts.append(f"reserved memory {format_bytes(limits.reserved_memory_bytes)}")
    if limits.output_bytes_per_second:
        parts.append(f"output {format_bytes(limits.output_bytes_per_second)}/s")
    return ", ".join(parts) or "the defaults"


def describe_usage(usage: pb.SandboxUsage) -> str:
    """Return the usage of a sandbox, with the limits that are known."""
    parts = []
    if usage.HasField("cpu_time"):
        parts.append(f"{usage.cpu_time.ToNanoseconds() / 1e9:.1f}s of CPU time")
    for title, text in (
        ("memory", memory_of(usage)),
        ("disk", disk_of(usage)),
        ("processes", processes_of(usage)),
    ):
        if text != "-":
            parts.append(f"{title} {text}")
    if usage.peak_memory_bytes:
        parts.append(f"peak memory {format_bytes(usage.peak_memory_bytes)}")
    if usage.oom_kills:
        parts.append(f"{usage.oom_kills} processes killed because the memory was full")
    return ", ".join(parts) or "not known, because the node has no cgroups"


def memory_of(usage: pb.SandboxUsage) -> str:
    """Return the memory usage and the limit, such as 64Mi/256Mi."""
    return _format_usage(usage, "memory_bytes", usage.limits.memory_bytes, format_bytes)


def disk_of(usage: pb.SandboxUsage) -> str:
    """Return the disk usage and the limit."""
    return _format_usage(usage, "disk_bytes", usage.limits.disk_bytes, format_bytes)


def processes_of(usage: pb.SandboxUsage) -> str:
    """Return the number of processes and the limit."""
    return _format_usage(usage, "processes", usage.limits.processes_max, str)


def _format_usage(
    usage: pb.SandboxUsage, field: str, limit: int, show: Callable[[int], str]
) -> str:
    if not usage.HasField(field):  # type: ignore[arg-type]
        return "-"
    used = show(getattr(usage, field))
    return f"{used}/{show(limit)}" if limit else used


def _times(sandbox: pb.Sandbox) -> list[tuple[str, str]]:
    lines = [("Created", format_time(sandbox.create_time))]
    for title, moment in (
        ("Ready", sandbox.ready_time),
        ("Last activity", sandbox.last_activity_time),
        ("Ended", sandbox.end_time),
        ("Expires", sandbox.expire_time),
    ):
        if moment.seconds:
            lines.append((title, format_time(moment)))
    return lines


def consistency(stale: bool) -> "pb.Consistency.ValueType":
    """Return the consistency level of a read: stale or linearizable."""
    return pb.CONSISTENCY_STALE if stale else pb.CONSISTENCY_LINEARIZABLE


def describe_progress(sandbox: pb.Sandbox) -> str:
    """Return the state and the node of a sandbox, to show while a command waits for it."""
    node = f" on {node_of(sandbox)}" if sandbox.node_id else ""
    if sandbox.reason == PULLING_IMAGE:
        progress = f"  {_bar(sandbox.message)}{sandbox.message}"
        images = (sandbox.spec.image, *(each.image for each in sandbox.spec.mounts if each.image))
        return f"{sandbox.name}: pulling {', '.join(filter(None, images))}{progress}".rstrip()
    if sandbox.state == pb.SANDBOX_STATE_PENDING and sandbox.message:
        return f"{sandbox.name}: PENDING, {sandbox.message}"
    return f"{sandbox.name}: {state_of(sandbox)}{node}"


def _bar(message: str) -> str:
    """Return a bar for the progress in a message; empty if it has none."""
    match = _PULLED.fullmatch(message)
    if match is None:
        return ""
    done = parse_integer(match[1])
    total = parse_integer(match[2])
    width = min(_BAR_WIDTH * done // max(total, 1), _BAR_WIDTH)
    return f"{'━' * width}{'─' * (_BAR_WIDTH - width)} "
