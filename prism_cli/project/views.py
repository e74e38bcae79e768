"""Texts for projects: the columns of lists, and the lines of `project info`."""

from collections.abc import Callable
from typing import Final

from prism.project.v1 import project_pb2 as pb

from prism_cli.terminal.output import Column, format_age, format_time
from prism_cli.terminal.quantities import format_bytes, format_cpu, format_duration


def _used(field: str, format_amount: Callable[[int], str] = str) -> Callable[[pb.Project], str]:
    """Return a function for a text such as `12 of 100`, or `12` if there is no limit."""

    def text(project: pb.Project) -> str:
        used = getattr(project.usage, field)
        limit = getattr(project.quota, field)
        used += getattr(project.usage_elsewhere, field)
        return format_amount(used) + (f" of {format_amount(limit)}" if limit else "")

    return text


_AMOUNTS: Final = (
    ("Sandboxes", _used("sandboxes")),
    ("CPU", _used("cpu_millicores", format_cpu)),
    ("Memory", _used("memory_bytes", format_bytes)),
    ("Disk", _used("disk_bytes", format_bytes)),
    ("Devices", _used("devices")),
    ("Volumes", _used("volumes")),
)
#: The fields that only GetProject returns.
_STORED: Final = (
    ("Images", _used("images")),
    ("Image size", _used("image_bytes", format_bytes)),
    ("Snapshots", _used("snapshots")),
    ("Snapshot size", _used("snapshot_bytes", format_bytes)),
)
COLUMNS: Final = (
    Column("NAME", lambda project: project.name),
    *(Column(title.upper(), text) for title, text in _AMOUNTS),
    Column("WEIGHT", lambda project: str(project.weight), is_minor=True),
    Column("AGE", lambda project: format_age(project.create_time)),
)


def describe_quota(project: pb.Project) -> str:
    """Return a project's usage of its limits, such as `sandboxes 2 of 2, CPU 4 of 8`."""
    texts = [
        (title if title.isupper() else title.lower(), text(project)) for title, text in _AMOUNTS
    ]
    return ", ".join(f"{title} {text}" for title, text in texts if " of " in text)


def info_rows(project: pb.Project) -> list[tuple[str, str]]:
    """Return the lines of `project info` as titles and texts."""
    rate = project.quota.creates_per_second
    lines = [
        ("Project", project.name),
        *((title, text(project)) for title, text in (*_AMOUNTS, *_STORED)),
        ("Creates", f"{rate} per second" if rate else "no limit"),
        ("Weight", str(project.weight)),
    ]
    if elsewhere := project.usage_elsewhere.sandboxes:
        lines[1] = ("Sandboxes", f"{lines[1][1]}; {elsewhere} of them in other regions")
    if project.regions or project.placement != "here":
        lines += [("Regions", project.regions or "any"), ("Placement", project.placement)]
    if project.downloads:
        lines.append(("Downloads", project.downloads))
    if retention_s := project.history.ToNanoseconds() / 1e9:
        lines.append(
            ("History", f"kept for {format_duration(retention_s)} after a sandbox is removed")
        )
    if project.on_node_loss == "restore":
        lines.append(("On node loss", "restore"))
    if project.repeat_with_network:
        lines.append(("Repeats", "also with a network"))
    if project.isolation:
        lines.append(("Isolation", project.isolation))
    if project.independent_regions:
        lines.append(("Own settings in", ", ".join(project.independent_regions)))
    if project.HasField("create_time"):
        lines.append(("Created", format_time(project.create_time)))
    return lines
