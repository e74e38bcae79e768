"""Reads the keys that harden a service, as options of its sandbox."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from prism_client.compose.model import ComposeError
from prism_client.compose.values import (
    check_keys,
    expect_mapping,
    to_bytes,
    to_count,
    to_flag,
    to_list,
    to_seconds,
)
from prism_client.hardening import parse_extra_host, parse_ulimit
from prism_client.privileges import read_capabilities, read_security_options
from prism_contract.errors import InvalidArgumentError

#: The keys that `read_hardening` reads.
HARDENING_KEYS: Final = frozenset({
    "read_only", "cap_drop", "security_opt", "ulimits", "shm_size", "extra_hosts",
    "stop_grace_period",
})  # fmt: skip


def read_hardening(values: Mapping[str, Any], where: str, is_privileged: bool) -> dict[str, Any]:
    """Return the options of the SDK for these keys of a service. Raises a ComposeError."""

    def texts(key: str) -> list[str]:
        return to_list(values.get(key) or [], where + key)

    ulimits = list(_read_ulimits(values.get("ulimits") or {}, f"{where}ulimits"))
    hosts = _read_hosts(values.get("extra_hosts") or [], f"{where}extra_hosts")
    try:
        dropped, kept = read_capabilities(texts("cap_drop"), texts("cap_add"))
        no_new_privileges = read_security_options(texts("security_opt"), is_privileged)
        # Fail before any service starts.
        for text in ulimits:
            parse_ulimit(text)
        for text in hosts:
            parse_extra_host(text)
    except InvalidArgumentError as error:
        raise ComposeError(where + error.message) from None
    given = {
        # The files of the service are copied before the root becomes read-only.
        "read_only": to_flag(values.get("read_only")) and "seal",
        "cap_drop": dropped,
        "cap_add": kept,
        "no_new_privileges": no_new_privileges,
        "ulimits": ulimits,
        "extra_hosts": hosts,
        "shm_size": to_bytes(values.get("shm_size") or 0, f"{where}shm_size"),
    }
    options: dict[str, Any] = {name: value for name, value in given.items() if value}
    if (grace := values.get("stop_grace_period")) is not None:
        options["stop_grace_period"] = to_seconds(grace, f"{where}stop_grace_period")
    return options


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
