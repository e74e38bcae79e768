"""The health check of a container."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

#: Docker's defaults, in the form of its `Healthcheck`. Times are nanoseconds.
_DEFAULTS: Final = {
    "Interval": 30 * 10**9,
    "Timeout": 30 * 10**9,
    "StartPeriod": 0,
    "StartInterval": 5 * 10**9,
    "Retries": 3,
}
_SHELL: Final = ("/bin/sh", "-c")


def merge_checks(image: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """Return a container's `Healthcheck`. Each value that it omits comes from that of its image."""
    return {**image, **{key: value for key, value in own.items() if value}}


@dataclass(frozen=True)
class HealthCheck:
    """A command that succeeds when a container is healthy.

    Attributes:
        argv: The program and its arguments.
        interval_s: Time between two checks.
        timeout_s: A check that takes longer fails.
        retries: Number of consecutive failures after which the container is unhealthy.
        start_period_s: Failures in this time after the start do not count.
        start_interval_s: Time between two checks in the start period.
    """

    argv: tuple[str, ...]
    interval_s: float
    timeout_s: float
    retries: int
    start_period_s: float
    start_interval_s: float

    @classmethod
    def of(cls, config: Mapping[str, Any]) -> "HealthCheck | None":
        """Return the check in the `Config` of a container or an image; None if it has none."""
        check = merge_checks(_DEFAULTS, config.get("Healthcheck") or {})
        kind, *arguments = check.get("Test") or ["NONE"]
        if kind not in ("CMD", "CMD-SHELL") or not arguments:
            return None
        shell = (config.get("Shell") or _SHELL) if kind == "CMD-SHELL" else ()
        return cls(
            argv=(*shell, *arguments),
            interval_s=check["Interval"] / 1e9,
            timeout_s=check["Timeout"] / 1e9,
            retries=check["Retries"],
            start_period_s=check["StartPeriod"] / 1e9,
            start_interval_s=check["StartInterval"] / 1e9,
        )

    def delay_s(self, *, is_starting: bool) -> float:
        """Return the time until the next check, during or after the start period."""
        return min(self.start_interval_s, self.interval_s) if is_starting else self.interval_s
