"""Reads the keys that harden a service."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from prism_client.compose.values import (
    check_keys,
    expect_mapping,
    to_bytes,
    to_count,
    to_flag,
    to_list,
)
from prism_client.containers.host_config import HostConfig

#: The keys that `read_hardening` reads.
HARDENING_KEYS: Final = frozenset({
    "privileged", "read_only", "cap_drop", "cap_add", "security_opt", "ulimits", "shm_size",
    "extra_hosts",
})  # fmt: skip


def read_hardening(values: Mapping[str, Any], where: str) -> HostConfig:
    """Return the settings for these keys of a service. Raises a ComposeError."""

    def texts(key: str) -> list[str]:
        return to_list(values.get(key) or [], where + key)

    return HostConfig(
        is_privileged=to_flag(values.get("privileged")),
        is_read_only=to_flag(values.get("read_only")),
        cap_drop=texts("cap_drop"),
        cap_add=texts("cap_add"),
        security_opt=texts("security_opt"),
        ulimits=list(_read_ulimits(values.get("ulimits") or {}, f"{where}ulimits")),
        extra_hosts=_read_hosts(values.get("extra_hosts") or [], f"{where}extra_hosts"),
        shm_size_bytes=to_bytes(values.get("shm_size") or 0, f"{where}shm_size"),
    )


def _read_ulimits(given: Any, where: str) -> Iterator[str]:
    for name, value in expect_mapping(given, where).items():
        place = f"{where}.{name}"
        pair = value if isinstance(value, dict) else {"soft": value, "hard": value}
        check_keys(pair, {"soft", "hard"}, f"{place}.")
        yield f"{name}={to_count(pair.get('soft'), place)}:{to_count(pair.get('hard'), place)}"


def _read_hosts(given: Any, where: str) -> list[str]:
    if not isinstance(given, dict):
        return to_list(given, where)
    return [f"{name}={each}" for name in given for each in to_list(given[name], f"{where}.{name}")]
