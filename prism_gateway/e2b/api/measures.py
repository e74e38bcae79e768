"""Measures the resources that a sandbox uses."""

import asyncio
from datetime import UTC, datetime
from typing import Any, Final

from prism_client.aio.connection import Connection
from prism_gateway.cluster import get_sandbox
from prism_gateway.e2b.fields import format_time

#: Time between the two measurements from which the CPU load is computed.
_INTERVAL_S: Final = 0.2


async def measure(connection: Connection, sandbox_id: str) -> list[dict[str, Any]]:
    """Return the current usage of a sandbox. Prism keeps no earlier measurements.

    Raises:
        NotFoundError: There is no such sandbox.
    """
    first = await get_sandbox(connection, sandbox_id, with_usage=True)
    if not first.HasField("usage"):
        return []
    await asyncio.sleep(_INTERVAL_S)
    second = await get_sandbox(connection, sandbox_id, with_usage=True)
    if not second.HasField("usage"):
        return []
    usage = second.usage
    limits = second.spec.limits
    cpu_s = (usage.cpu_time.ToNanoseconds() - first.usage.cpu_time.ToNanoseconds()) / 1e9
    elapsed_s = (
        usage.measure_time.ToNanoseconds() - first.usage.measure_time.ToNanoseconds()
    ) / 1e9
    cores = limits.cpu_millicores / 1000
    now = datetime.now(UTC)
    return [
        {
            "timestamp": format_time(now),
            "timestampUnix": int(now.timestamp()),
            "cpuCount": -(-limits.cpu_millicores // 1000),
            "cpuUsedPct": round(100 * cpu_s / elapsed_s / cores, 2) if elapsed_s > 0 else 0.0,
            "memUsed": usage.memory_bytes,
            "memTotal": limits.memory_bytes,
            "memCache": 0,
            "diskUsed": usage.disk_bytes,
            "diskTotal": limits.disk_bytes,
        }
    ]
