"""Texts for snapshots: the columns of lists, and the lines of `snapshot info`."""

from typing import Final

from prism.snapshot.v1 import snapshot_pb2 as pb

from prism_cli.image.copies import COPIES, describe_copies, node_of
from prism_cli.terminal.output import Column, format_age, format_time, titled_lines
from prism_cli.terminal.quantities import format_bytes


def _nodes(snapshot: pb.Snapshot) -> str:
    stored = ["(object store)"] if snapshot.redundancy.in_object_store else []
    return ", ".join([*map(node_of, snapshot.copies), *stored]) or "-"


COLUMNS: Final = (
    Column("NAME", lambda snapshot: snapshot.name),
    Column("SANDBOX", lambda snapshot: snapshot.sandbox_name),
    Column("IMAGE", lambda snapshot: snapshot.image),
    Column("DATA", lambda snapshot: format_bytes(snapshot.data_bytes)),
    Column("MEMORY", lambda it: format_bytes(it.memory_bytes) if it.memory_format else ""),
    COPIES,
    Column("NODES", _nodes),
    Column("AGE", lambda snapshot: format_age(snapshot.create_time)),
)


def info_rows(snapshot: pb.Snapshot) -> list[tuple[str, str]]:
    """Return the lines of `snapshot info` as titles and texts. An empty title continues a list."""
    limits = snapshot.spec.limits
    lines = [
        ("Snapshot", snapshot.name),
        ("Id", snapshot.id),
        ("Sandbox", f"{snapshot.sandbox_name} ({snapshot.sandbox_id})"),
        ("Image", snapshot.image),
        ("Started from", snapshot.parent or "its image"),
        ("Created", format_time(snapshot.create_time)),
        ("Data", f"{format_bytes(snapshot.data_bytes)} of {format_bytes(snapshot.disk_bytes)}"),
        ("Saved memory", _describe_memory(snapshot) or "none"),
        ("CPU", f"{limits.cpu_millicores / 1000:g}"),
        ("Memory", format_bytes(limits.memory_bytes)),
    ]
    if snapshot.HasField("expire_time"):
        lines.append(("Removed at", format_time(snapshot.expire_time)))
    env = snapshot.spec.env
    labels = snapshot.spec.labels
    for title, texts in (
        ("Environment", [f"{key}={env[key]}" for key in sorted(env)]),
        ("Labels", [f"{key}={value}" for key, value in sorted(snapshot.labels.items())]),
        ("Sandbox labels", [f"{key}={labels[key]}" for key in sorted(labels)]),
        ("Created in", [f"region {snapshot.origin}"] if snapshot.origin else []),
        ("Copies", [describe_copies(snapshot)] if snapshot.HasField("redundancy") else []),
        ("Nodes", list(map(node_of, snapshot.copies))),
    ):
        lines += titled_lines(title, texts)
    return lines


def _describe_memory(snapshot: pb.Snapshot) -> str:
    if not snapshot.memory_format:
        return snapshot.why_no_memory and f"none: {snapshot.why_no_memory}"
    return (
        f"{format_bytes(snapshot.memory_bytes)}, for machines of the kind {snapshot.memory_format}"
    )
