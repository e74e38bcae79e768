"""Describes sandboxes as E2B's REST API does."""

from datetime import timedelta
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.models import to_datetime
from prism_contract.limits import MIB
from prism_gateway.cluster import public_id
from prism_gateway.e2b.api.network import describe_network
from prism_gateway.e2b.fields import format_time
from prism_gateway.e2b.lifecycle import is_paused, timeout_end_of
from prism_gateway.e2b.records import read_record
from prism_gateway.e2b.settings import ENVD_VERSION, Settings

#: An E2B pause that keeps no memory corresponds to the state STOPPED.
_PAUSE_MODES: Final = {
    pb.SANDBOX_STATE_PAUSED: "full",
    pb.SANDBOX_STATE_SAVED: "full",
    pb.SANDBOX_STATE_STOPPED: "filesystem",
}
TEMPLATE_DEFAULT: Final = "base"
#: The lifetime that is reported for a sandbox that never expires. E2B's SDKs need an end time.
_FOREVER: Final = timedelta(days=36_500)


async def describe_access(
    connection: Connection, sandbox: pb.Sandbox, settings: Settings
) -> dict[str, Any]:
    """Return the id and the tokens that a client needs to use a sandbox."""
    is_private = read_record(sandbox.spec.labels).is_private
    key = await settings.keys.find(connection)
    return {
        **_common(sandbox, settings),
        "envdAccessToken": settings.access.token(sandbox.id, key),
        "trafficAccessToken": settings.access.token(sandbox.id, key, "traffic")
        if is_private
        else None,
    }


def describe(sandbox: pb.Sandbox, settings: Settings) -> dict[str, Any]:
    """Return the properties of a sandbox."""
    limits = sandbox.spec.limits
    start = to_datetime(sandbox.create_time)
    end = timeout_end_of(sandbox) or start + _FOREVER
    paused = is_paused(sandbox)
    expires = paused and sandbox.HasField("expire_time")
    record = read_record(sandbox.spec.labels)
    return {
        **_common(sandbox, settings),
        "startedAt": format_time(start),
        "endAt": format_time(end),
        "state": "paused" if paused else "running",
        "cpuCount": -(-limits.cpu_millicores // 1000),
        "memoryMB": limits.memory_bytes // MIB,
        "diskSizeMB": limits.disk_bytes // MIB,
        "metadata": dict(record.metadata),
        "allowInternetAccess": bool(sandbox.spec.network.allow or sandbox.spec.network.allow_dns),
        "network": {
            **describe_network(sandbox.spec.network),
            "allowPublicTraffic": not record.is_private,
            **({"maskRequestHost": record.host} if record.host else {}),
        },
        "lifecycle": {
            "autoResume": record.wakes,
            "onTimeout": "pause" if record.pause_s else "kill",
        },
        "pausedRetentionSeconds": record.retention_s or None,
        "expiresAt": format_time(to_datetime(sandbox.expire_time)) if expires else None,
        **({"pauseMode": _PAUSE_MODES[sandbox.state]} if sandbox.state in _PAUSE_MODES else {}),
        "volumeMounts": [{"name": each.name, "path": each.path} for each in sandbox.spec.volumes],
    }


def template_of(sandbox: pb.Sandbox, settings: Settings) -> str:
    """Return the name of the template of a sandbox: as the client gave it, or its image."""
    if template := read_record(sandbox.spec.labels).template:
        return template
    image = sandbox.spec.image
    return TEMPLATE_DEFAULT if image == settings.image else image


def _common(sandbox: pb.Sandbox, settings: Settings) -> dict[str, Any]:
    template = template_of(sandbox, settings)
    return {
        "sandboxID": public_id(sandbox),
        "templateID": template,
        "alias": template,
        "envdVersion": ENVD_VERSION,
        "clientID": sandbox.node_name,
        "domain": settings.domain,
    }
