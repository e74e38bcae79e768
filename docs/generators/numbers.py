"""The numbers that pages take from the code.

A page puts the name of a number directly behind it: `16 MiB<!--RING_BYTES-->`. The number can stand
in any sentence, on any page. For a new one, add its name here, write `0<!--NAME-->`, and run
`make docs`.
"""

# ruff: noqa: SLF001

import re
from typing import Final

from prism_agent import limits as agent
from prism_agent.data.chunks import server as chunk_server
from prism_agent.data.images import manifests, transfers
from prism_agent.data.images.worker import main as image_worker
from prism_agent.data.logs import paths as step_paths
from prism_agent.gate import ledger
from prism_agent.gate import model as gate
from prism_agent.guest.ports import open_limits
from prism_agent.linux import capacity
from prism_agent.network import dns_responder, policy
from prism_agent.network.proxy import process as proxy
from prism_agent.runtime.vm import qemu
from prism_agent.sandboxes import places, save
from prism_agent.sandboxes.history import marks, texts
from prism_client.aio import copying, reverse_forwarding
from prism_client.aio.exec import OUTPUT_LIMIT_BYTES
from prism_client.aio.operations.snapshot_files import DIFF_BYTES_MAX
from prism_client.aio.streams import requests as streams
from prism_contract import egress, limits
from prism_contract.limits import GIB, KIB, MIB
from prism_control.api.login import service as logins
from prism_control.api.sandboxes import specs
from prism_control.archive import filters
from prism_control.archive.protocol import QUERY_TIMEOUT_S
from prism_control.batching import quota_queue
from prism_control.batching.request_queue import BatchingSettings
from prism_control.calls import shared_channels
from prism_control.scheduler.liveness import LivenessConfig
from prism_control.state import (
    archive_handlers,
    catalogue,
    events,
    histories,
    project_handlers,
    requests,
    secret_handlers,
    tables,
    tokens,
    usage,
    volume_handlers,
)
from prism_daemon_base.grpc_server.connection import ANONYMOUS_CLIENTS_MAX
from prism_formats.archive.reader import HEADER_BYTES_MAX
from prism_gateway.e2b.envd import watchers
from prism_gateway.e2b.templates import builds
from prism_gateway.e2b.templates import workers as build_workers
from prism_gateway.rest.service import STREAMS_MAX

#: A number with its unit, and its name.
_MARKED: Final = re.compile(r"\d[\d,.]*(?: (?:[KMG]iB|s|min|hours?|days))?<!--([A-Z_]+)-->")
_LIVENESS: Final = LivenessConfig()

_COUNTS: Final = {
    "ANNOTATIONS_MAX": archive_handlers.ANNOTATIONS_MAX,
    "ANONYMOUS_CLIENTS_MAX": ANONYMOUS_CLIENTS_MAX,
    "BATCH_ITEMS_MAX": limits.BATCH_ITEMS_MAX,
    "CALLS_KEPT_MAX": gate.CALLS_KEPT_MAX,
    "CALLS_MAX": limits.CALLS_MAX,
    "CALLS_PER_CLIENT_MAX": limits.CALLS_PER_CLIENT_MAX,
    "COMPARISONS_MAX": filters._COMPARISONS_MAX,
    "CORES_DEFAULT": limits.CPU_MILLICORES_DEFAULT // 1000,
    "CORES_MAX": limits.CPU_MILLICORES_MAX // 1000,
    "CREATE_QUEUE_SIZE": BatchingSettings().create_queue_size,
    "DELETE_QUEUE_SIZE": BatchingSettings().delete_queue_size,
    "DIRECTORY_ENTRIES_MAX": agent.DIRECTORY_ENTRIES_MAX,
    "DISK_OVERCOMMIT": capacity.DISK_OVERCOMMIT,
    "DNS_LOOKUPS_PER_S": int(dns_responder._LOOKUP_RATE[0]),
    "DNS_QUERIES_PER_S": policy._QUERY_RATE[0],
    "EGRESS_NAMES_MAX": egress.NAMES_MAX,
    "EGRESS_RULES_MAX": egress.RULES_MAX,
    "ENV_ENTRIES_MAX": limits.ENV_ENTRIES_MAX,
    "EVENTS_MAX": events.EVENTS_MAX,
    "EXECS_RUNNING_MAX": agent.EXECS_RUNNING_MAX,
    "FILE_CALLS_MAX": agent.FILE_CALLS_MAX,
    "FILE_CALLS_NODE_MAX": agent.FILE_CALLS_NODE_MAX,
    "FILE_WATCHES_MAX": agent.FILE_WATCHES_MAX,
    "FILE_WATCHES_NODE_MAX": agent.FILE_WATCHES_NODE_MAX,
    "FLOWS_MAX": policy._FLOWS_MAX,
    "FORWARDED_CALLS_MAX": shared_channels._CALLS_MAX,
    "FORWARDS_MAX": agent.FORWARDS_MAX,
    "FORWARDS_NODE_MAX": agent.FORWARDS_NODE_MAX,
    "GATEWAY_WATCHERS_MAX": watchers._WATCHERS_MAX,
    "IMAGE_MOUNTS_MAX": limits.IMAGE_MOUNTS_MAX,
    "INVENTORY_OBJECTS_MAX": limits.INVENTORY_OBJECTS_MAX,
    "LABELS_MAX": limits.LABELS_MAX,
    "LAYERS_MAX": manifests.LAYERS_MAX,
    "LAYER_FILES_MAX": limits.LAYER_FILES_MAX,
    "LAYER_TRANSFERS_MAX": transfers._CONCURRENT_LAYERS_MAX,
    "LISTENERS_MAX": open_limits.LISTENERS.sandbox_max,
    "LISTENERS_NODE_MAX": open_limits.LISTENERS.node_max,
    "MARKS_MAX": marks._MARKS_MAX,
    "MARKS_PER_S": round(1 / marks._PAUSE_MIN_S),
    "NAME_LENGTH_MAX": limits.NAME_LENGTH_MAX,
    "NETWORK_MEMBERS_MAX": egress.MEMBERS_MAX,
    "OPEN_FILES_DEFAULT": limits.OPEN_FILES_DEFAULT,
    "PERSON_LOGINS_MAX": logins._LOGINS_MAX,
    "PROCESSES_DEFAULT": limits.PROCESSES_DEFAULT,
    "PROCESSES_MAX": limits.PROCESSES_MAX,
    "PROJECT_IDS_MAX": requests.PROJECT_IDS_MAX,
    "PROJECT_LOGINS_MAX": secret_handlers.PROJECT_LOGINS_MAX,
    "PROJECT_TOKENS_MAX": tokens.PROJECT_TOKENS_MAX,
    "PROXY_CONNECTIONS_MAX": proxy._CONNECTIONS_MAX,
    "PROXY_CONNECTIONS_MIN": proxy._CONNECTIONS_GUARANTEED,
    "PROXY_DOWNLOADS_MAX": proxy._DOWNLOADS_MAX,
    "QUOTA_WAITING_MAX": quota_queue._WAITING_MAX,
    "RECOVERY_SKIPS_MAX": ledger._SKIPS_MAX,
    "REQUESTS_KEPT_MAX": agent.REQUESTS_KEPT_MAX,
    "REQUESTS_MAX": requests.REQUESTS_MAX,
    "REVERSE_CONNECTIONS_MAX": reverse_forwarding._TOTAL_MAX,
    "RUNS_MAX": ledger.RUNS_MAX,
    "SECRETS_MAX": secret_handlers.SECRETS_MAX,
    "SECRETS_PER_SANDBOX_MAX": limits.SECRETS_PER_SANDBOX_MAX,
    "STEP_COMMAND_LENGTH_MAX": texts._ARGV_LENGTH_MAX,
    "STREAMS_MAX": STREAMS_MAX,
    "TEMPLATE_BUILDS_MAX": builds._RUNNING_MAX,
    "TOKENS_MAX": tokens.TOKENS_MAX,
    "TOMBSTONES_MAX": tables.TOMBSTONES_MAX,
    "VOLUMES_MAX": volume_handlers.VOLUMES_MAX,
    "VOLUMES_PER_SANDBOX_MAX": limits.VOLUMES_PER_SANDBOX_MAX,
    "WAITING_READS_MAX": chunk_server._WAITING_MAX,
    "WATCHED_DIRECTORIES_NODE_MAX": agent.WATCHED_DIRECTORIES_NODE_MAX,
    "WATCHED_DIRECTORIES_SANDBOX_MAX": agent.WATCHED_DIRECTORIES_SANDBOX_MAX,
}
_SIZES: Final = {
    "ANNOTATION_BYTES_MAX": archive_handlers._ANNOTATION_BYTES_MAX,
    "ARGV_BYTES_MAX": limits.ARGV_BYTES_MAX,
    "CALL_BYTES_MAX": limits.CALL_BYTES_MAX,
    "CATALOGUE_BYTES_MAX": catalogue.CATALOGUE_BYTES_MAX,
    "COMMAND_ENV_BYTES_MAX": limits.COMMAND_ENV_BYTES_MAX,
    "DATA_SET_BYTES_MAX": limits.DATA_SET_BYTES_MAX,
    "DIFF_BYTES_MAX": DIFF_BYTES_MAX,
    "DISK_BYTES_DEFAULT": limits.DISK_BYTES_DEFAULT,
    "DISK_BYTES_MAX": limits.DISK_BYTES_MAX,
    "DOWNLOAD_LIMIT_BYTES": copying.DOWNLOAD_LIMIT_BYTES,
    "EMULATION_OVERHEAD_BYTES": qemu.OVERHEAD_BYTES[qemu.EMULATION],
    "ENV_BYTES_MAX": limits.ENV_BYTES_MAX,
    "EXECS_BYTES_MAX": agent.EXECS_BYTES_MAX,
    "HEADER_BYTES_MAX": HEADER_BYTES_MAX,
    "HISTORIES_BYTES_MAX": histories.HISTORIES_BYTES_MAX,
    "HISTORY_OUTPUT_BYTES_DEFAULT": limits.HISTORY_OUTPUT_BYTES_DEFAULT,
    "HISTORY_OUTPUT_BYTES_MAX": limits.HISTORY_OUTPUT_BYTES_MAX,
    "MAIN_ARGS_BYTES_MAX": limits.MAIN_ARGS_BYTES_MAX,
    "MEMORY_BYTES_DEFAULT": limits.MEMORY_BYTES_DEFAULT,
    "MEMORY_BYTES_MAX": limits.MEMORY_BYTES_MAX,
    "MESSAGE_BYTES_MAX": limits.MESSAGE_BYTES_MAX,
    "OUTPUT_LIMIT_BYTES": OUTPUT_LIMIT_BYTES,
    "OWNER_BYTES_MAX": catalogue.OWNER_BYTES_MAX,
    "OWNER_HISTORIES_BYTES_MAX": histories.OWNER_HISTORIES_BYTES_MAX,
    "PROXY_CONNECTION_BYTES": proxy._MEMORY_PER_CONNECTION_BYTES,
    "READ_LIMIT_BYTES": copying.READ_LIMIT_BYTES,
    "RESENT_INPUT_BYTES_MAX": streams._RETRANSMIT_BUFFER_BYTES,
    "RESENT_UPLOAD_BYTES_MAX": streams._UPLOAD_KEPT_BYTES,
    "RING_BYTES": agent.RING_BYTES,
    "SANDBOXES_BYTES_MAX": project_handlers.SANDBOXES_BYTES_MAX,
    "SECRET_BYTES_MAX": limits.SECRET_BYTES_MAX,
    "SLOT_MEMORY_BYTES": capacity._IDLE_BYTES,
    "SPEC_BYTES_MAX": specs._SPEC_BYTES_MAX,
    "STEP_PATHS_BYTES_MAX": step_paths.LIST_BYTES_MAX,
    "STEP_SECRETS_BYTES_MAX": texts._KNOWN_BYTES_MAX,
    "TEMPLATE_WORKER_MEMORY_BYTES": build_workers.MEMORY_BYTES,
    "VOLUME_BYTES_DEFAULT": limits.VOLUME_BYTES_DEFAULT,
    "VOLUME_BYTES_MAX": limits.VOLUME_BYTES_MAX,
    "WAITING_CALLS_BYTES_MAX": open_limits.WAITING_BYTES.sandbox_max,
    "WAITING_CALLS_NODE_BYTES_MAX": open_limits.WAITING_BYTES.node_max,
}


def _size(size_bytes: int) -> str:
    """Return a size in the largest unit that leaves a whole number."""
    for unit, unit_bytes in (("GiB", GIB), ("MiB", MIB), ("KiB", KIB)):
        if size_bytes % unit_bytes == 0:
            return f"{size_bytes // unit_bytes:,} {unit}"
    raise ValueError(f"{size_bytes} is not a whole number of KiB")


def _hours(time_ms: int) -> str:
    hours = time_ms / 3_600_000
    return "1 hour" if hours == 1 else f"{hours:g} hours"


#: Each number as the pages write it, by its name there.
NUMBERS: Final = {
    **{name: f"{count:,}" for name, count in _COUNTS.items()},
    **{name: _size(size_bytes) for name, size_bytes in _SIZES.items()},
    "IMAGE_WORKER_CPU_S": f"{image_worker.CPU_S} s",
    "IMAGE_WORKER_MEMORY_BYTES": f"{image_worker.MEMORY_BYTES // MIB} MiB",
    "LOST_S": f"{(_LIVENESS.lease_ms_min * 11 // 10 + _LIVENESS.margin_ms) // 1000} s",
    "QUERY_TIMEOUT_S": f"{QUERY_TIMEOUT_S:g} s",
    "REQUEST_KEPT_MS": _hours(requests.REQUEST_KEPT_MS),
    "REQUEST_RECENT_MS": f"{requests.RECENT_MS / 60_000:g} min",
    "SAVE_S": f"{save.SAVE_S:g} s",
    "TEMPLATE_WORKER_CPU_S": f"{build_workers.CPU_S // 60} min",
    "TOMBSTONE_KEPT_MS": _hours(tables.TOMBSTONE_KEPT_MS),
    "TTL_S_MAX": f"{limits.TTL_S_MAX // 86_400} days",
    "USAGE_DAYS_MAX": f"{usage.DAYS_MAX} days",
    "WAIT_STALLED_S": f"{places._STALLED_S:g} s",
}


def update_numbers(text: str) -> str:
    """Return a page in which each marked number has its current value.

    An unknown name stays as it is: tests/promises/test_numbers.py reports it.
    """

    def update(found: re.Match[str]) -> str:
        name = found[1]
        return f"{NUMBERS[name]}<!--{name}-->" if name in NUMBERS else found[0]

    return _MARKED.sub(update, text)
