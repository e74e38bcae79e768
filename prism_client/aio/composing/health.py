"""Waits until a service is healthy, or its command has ended."""

import asyncio
import json
from collections.abc import Sequence
from typing import Any, Final

from prism_client.aio.connection import Connection
from prism_client.aio.operations import commands, sandboxes
from prism_client.aio.operations.images import get_image
from prism_client.aio.results import ExecTimeoutError, LeaseExpiredError, describe_failure
from prism_client.aio.sandbox import AsyncSandbox, reference_of
from prism_client.compose.model import Service
from prism_client.containers.health import HealthCheck, merge_checks
from prism_client.errors import ClientError
from prism_contract.backoff import Backoff
from prism_contract.keep_alive import only_keeps_alive

#: A service is often ready long before the first interval of its check, so the first tries are
#: closer together.
_FIRST_CHECK_DELAY_S: Final = 0.25
#: Bytes of output that are kept of a service that must complete, for the error if it fails.
_OUTPUT_MAX: Final = 2000
#: Docker Compose takes about this long from starting a container to running commands in it.
_HEAD_START_S: Final = 1.5
#: A service counts as idle if its CPU usage stays below this number of cores.
_QUIET_CORES: Final = 0.02
#: The period over which that usage is measured.
_QUIET_S: Final = 0.3
#: The wait ends after this time without an error, because some services never become idle.
_QUIET_WAIT_MAX_S: Final = 10.0


async def read_image(connection: Connection, image: str) -> dict[str, Any]:
    """Return the settings of an image, as the OCI image specification defines them."""
    found = await get_image(connection, image)
    return dict(json.loads(found.config_json or "{}").get("config") or {})


def find_check(settings: dict[str, Any], service: Service) -> HealthCheck | None:
    """Return the health check of a service whose image has these settings; None if it has none."""
    merged = merge_checks(settings.get("Healthcheck") or {}, service.healthcheck)
    return HealthCheck.of({**settings, "Healthcheck": merged})


async def wait_until_healthy(
    sandbox: AsyncSandbox, service: Service, check: HealthCheck, exec_id: str
) -> None:
    """Run the check of a service until it succeeds.

    `exec_id` is the id of the service's command, or empty if it has none.

    Raises:
        ClientError: No health check succeeded in the allowed time, or the command has failed.
    """
    loop = asyncio.get_running_loop()
    start_s = loop.time()
    longest_s = max(check.interval_s, check.delay_s(is_starting=True), _FIRST_CHECK_DELAY_S)
    backoff = Backoff(_FIRST_CHECK_DELAY_S, longest_s, factor=1.5, jitter=0)
    limit_s = check.start_period_s + max(1, check.retries) * check.interval_s
    attempt = 0
    while True:
        if loop.time() - start_s >= check.start_period_s:  # earlier failures do not count
            attempt += 1
        try:
            result = await commands.run(
                reference_of(sandbox),
                check.argv,
                cwd=service.working_dir,
                user=service.user,
                timeout=max(1, check.timeout_s),
                helper=True,
            )
        except ExecTimeoutError as error:
            is_last = attempt >= check.retries and loop.time() - start_s >= limit_s
            if is_last and error.origin == "cluster":
                raise
            result = error.result
        except LeaseExpiredError:
            # The service was frozen too, so it gets its time and its retries again.
            start_s = loop.time()
            attempt = 0
            continue
        if result.exit_code == 0:
            return
        await check_command(sandbox, service, exec_id)
        # A single slow check can use up all the time.
        if attempt >= check.retries and loop.time() - start_s >= limit_s:
            raise ClientError(
                f"services.{service.name}: is not healthy after {limit_s:g} s; its check: "
                f"{describe_failure(result)}",
                reason="UNHEALTHY",
            )
        interval_s = check.delay_s(is_starting=loop.time() - start_s < check.start_period_s)
        await asyncio.sleep(min(backoff.next_s(), max(interval_s, _FIRST_CHECK_DELAY_S)))


async def wait_until_quiet(sandbox: AsyncSandbox, argv: Sequence[str]) -> None:
    """Give a command that has just started the time to prepare its service.

    Many tasks start a server and have no health check. They work in Docker only because Docker is
    slow. So the command gets the same head start, and more while it uses the CPU.
    """
    if only_keeps_alive(argv):
        return

    async def measure_s() -> float:
        record = await sandboxes.get(reference_of(sandbox), with_usage=True)
        return float(record.usage.cpu_time.ToNanoseconds() / 1e9)

    loop = asyncio.get_running_loop()
    end_s = loop.time() + _QUIET_WAIT_MAX_S
    await asyncio.sleep(_HEAD_START_S - _QUIET_S)
    used_s = await measure_s()
    while loop.time() < end_s:
        await asyncio.sleep(_QUIET_S)
        before_s = used_s
        used_s = await measure_s()
        if abs(used_s - before_s) < _QUIET_CORES * _QUIET_S:
            return


async def check_command(sandbox: AsyncSandbox, service: Service, exec_id: str) -> None:
    """Check that the command of a service has not failed. It may still run.

    Raises:
        ClientError: It has failed.
    """
    for each in await sandbox.execs() if exec_id else ():
        if each.id == exec_id and not each.is_running:
            await wait_until_completed(sandbox, service, exec_id)


async def wait_until_completed(sandbox: AsyncSandbox, service: Service, exec_id: str) -> None:
    """Wait for the end of the command of a service.

    Raises:
        ClientError: It failed, or there is no command.
    """
    if not exec_id:
        raise ClientError(f"services.{service.name}: has no command that could complete")
    process = await sandbox.attach(exec_id)
    try:
        result = await process.wait(output_limit=_OUTPUT_MAX)
    finally:
        process.disconnect()
    if result.exit_code:
        raise ClientError(
            f"services.{service.name}: its command failed: {describe_failure(result)}",
            reason="COMMAND_FAILED",
        )
