"""The health check of a container."""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker.box import Box
from prism_cli.docker.values import Fields, format_time
from prism_client.aio.operations import commands
from prism_client.aio.recoveries import send_known_recoveries
from prism_client.containers.health import HealthCheck
from prism_contract.causes import ALL_RECOVERIES
from prism_contract.errors import PrismError

#: `docker inspect` shows this many of the latest checks.
_RESULTS_MAX: Final = 5
#: Docker keeps this much of what a check prints.
_OUTPUT_BYTES_MAX: Final = 4096
#: The minimum interval, so that an image cannot overload the engine with health checks.
_INTERVAL_S_MIN: Final = 0.1


class Health:
    """The checks of one run of a container.

    Attributes:
        settings: The check, and how often it runs.
        status: starting, healthy or unhealthy.
    """

    def __init__(self, check: HealthCheck, config: Mapping[str, Any]) -> None:
        self.settings = check
        self._start = commands.describe(
            check.argv,
            cwd=config["WorkingDir"],
            user=config["User"],
            timeout=check.timeout_s,
            helper=True,
        )
        self.status = "starting"
        self._failures = 0
        #: When the start period ends, in monotonic time. The first success ends it early.
        self._period_end_ns = 0
        self._results: deque[dict[str, Any]] = deque(maxlen=_RESULTS_MAX)

    @classmethod
    def of(cls, config: Mapping[str, Any]) -> "Health | None":
        """Return the health of a container with this `Config`; None if it has no check."""
        # `Fields` checks the types, and ignores the case of the names.
        given = Fields(config.get("Healthcheck", {}))
        numbers = ("Interval", "Timeout", "StartPeriod", "StartInterval", "Retries")
        typed = {"Test": given.texts("Test"), **{name: given.get(name, 0) for name in numbers}}
        check = HealthCheck.of({**config, "Healthcheck": typed})
        return None if check is None else cls(check, config)

    def describe(self) -> dict[str, Any]:
        """Return Docker's `Health`."""
        return {"Status": self.status, "FailingStreak": self._failures, "Log": list(self._results)}

    def begin_start_period(self) -> None:
        """Give a command that has just started its whole start period and all retries."""
        self._period_end_ns = time.monotonic_ns() + round(self.settings.start_period_s * 1e9)
        self._failures = 0

    async def watch(self, box: Box, on_change: Callable[[str], None]) -> None:
        """Run the check again and again, and call `on_change` with each new status."""
        self.begin_start_period()

        def is_starting() -> bool:
            return time.monotonic_ns() < self._period_end_ns

        while True:
            delay_s = self.settings.delay_s(is_starting=is_starting())
            await asyncio.sleep(max(delay_s, _INTERVAL_S_MIN))
            is_in_start_period = is_starting()
            status = self.status
            try:
                with send_known_recoveries(ALL_RECOVERIES):
                    is_healthy = await self._check(box)
            # A paused sandbox or an unreachable cluster is not a failed health check.
            except PrismError:
                continue
            if is_healthy:
                self._failures = 0
                self._period_end_ns = 0
                status = "healthy"
            elif not (is_in_start_period or is_starting()):
                self._failures += 1
                status = "unhealthy" if self._failures >= self.settings.retries else status
            if status != self.status:
                self.status = status
                on_change(status)

    async def _check(self, box: Box) -> bool:
        begin_ns = time.time_ns()
        output = b""
        stream = await box.start_exec(self._start)
        try:
            while isinstance(received := await stream.receive(), pb.ExecOutput):
                output = (output + received.data)[:_OUTPUT_BYTES_MAX]
        finally:
            stream.close()
        has_timed_out = received.reason == "TIMEOUT"
        self._results.append(
            {
                "Start": format_time(begin_ns),
                "End": format_time(time.time_ns()),
                "ExitCode": -1 if has_timed_out else received.exit_code,
                "Output": "Health check exceeded timeout"
                if has_timed_out
                else output.decode(errors="replace"),
            }
        )
        return received.exit_code == 0 and not has_timed_out
