"""Answers `ListUsage`: what the sandboxes of projects have used, by day."""

from datetime import UTC, date, datetime, timedelta
from typing import Final

from prism.project.v1 import project_pb2 as pb

from prism_contract.errors import InvalidArgumentError
from prism_contract.names import DEFAULT_PROJECT, shorten
from prism_contract.numerals import is_integer, parse_integer
from prism_control.calls import validation
from prism_control.state.machine import Machine
from prism_control.state.usage import UsedAmounts

_EPOCH: Final = date(1970, 1, 1)
#: Sizes are clamped to this value to fit into the response. It also stands for "no last day".
_INT64_MAX: Final = (1 << 63) - 1


def list_usage(
    machine: Machine, request: pb.ListUsageRequest, project: str | None
) -> pb.ListUsageResponse:
    """Return a page of used resources.

    Args:
        machine: The replicated state.
        request: The range of days, and the page.
        project: Only this project; None means all.

    Raises:
        InvalidArgumentError: A field of the request is invalid.
    """
    first = _parse_day(request.first_day, "first_day") if request.first_day else 0
    last = _parse_day(request.last_day, "last_day") if request.last_day else _INT64_MAX
    size = validation.parse_page_size(request.page_size)
    after = _parse_token(request.page_token)
    if project:
        # Before its creation, another project may have had the same name.
        row = machine.project(project)
        created = datetime.fromtimestamp(0 if row is None else row.create_ms / 1000, UTC)
        first = max(first, (created.date() - _EPOCH).days)
    keys = sorted(
        key
        for key in machine.usage.days
        if first <= key[0] <= last and key > after and project in (None, key[1])
    )
    page = pb.ListUsageResponse(days=[_proto(*key, machine.usage.days[key]) for key in keys[:size]])
    if len(keys) > size:
        day, name = keys[size - 1]
        page.next_page_token = validation.page_token_after(f"{day} {name}")
    return page


def _parse_day(text: str, field: str) -> int:
    """Return a day in days since 1970."""
    try:
        return (date.fromisoformat(text) - _EPOCH).days
    except ValueError:
        raise InvalidArgumentError(
            f"{field}: {shorten(text)} is not a day; write it like 2026-01-31", field=field
        ) from None


def _parse_token(token: str) -> tuple[int, str]:
    """Return the day and the project after which a page begins."""
    day, _, project = validation.parse_page_token(token).partition(" ")
    if not token:
        return -1, ""
    if not is_integer(day) or len(day) > 10:
        raise validation.invalid_page_token(token)
    return parse_integer(day), project


def _proto(day: int, project: str, used: UsedAmounts) -> pb.DayUsage:
    return pb.DayUsage(
        day=(_EPOCH + timedelta(day)).isoformat(),
        project=project or DEFAULT_PROJECT,
        starts=used.starts,
        run_seconds=used.run_ms / 1000,
        cpu_seconds=used.cpu_ms / 1000,
        memory_byte_seconds=_bytes(used.memory_mib_s),
        disk_byte_seconds=_bytes(used.disk_mib_s),
        cpu_limit_seconds=used.cpu_limit_ms / 1000,
        memory_limit_byte_seconds=_bytes(used.memory_limit_mib_s),
    )


def _bytes(mib: int) -> int:
    return min(mib << 20, _INT64_MAX)
