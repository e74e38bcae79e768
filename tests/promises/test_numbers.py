"""The numbers in the documentation are those of the code.

A page puts the name of a number directly behind it: `16 MiB<!--RING_BYTES-->`. The number can stand
in any sentence, on any pages. Other tests import these constants, so they pass with any value.
"""

import re

import pytest

from prism_agent import limits as agent
from prism_agent.data.images.manifests import LAYERS_MAX
from prism_agent.data.images.worker import main as worker
from prism_agent.linux.capacity import DISK_OVERCOMMIT
from prism_agent.runtime.vm import qemu
from prism_agent.sandboxes.save import SAVE_S
from prism_contract import limits
from prism_contract.limits import GIB, KIB, LAYER_FILES_MAX, MESSAGE_BYTES_MAX, MIB
from prism_control.scheduler.core import PLACEMENTS_MAX
from prism_control.scheduler.liveness import LivenessConfig
from prism_control.scheduler.preemption import PREEMPTIONS_MAX
from prism_control.state import (
    catalogue,
    events,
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
from prism_gateway.e2b.templates import workers as builds
from prism_gateway.rest.service import STREAMS_MAX
from tests.promises.table import read_pages

_LIVENESS = LivenessConfig()
_LOST_S = (_LIVENESS.lease_ms_min * 11 // 10 + _LIVENESS.margin_ms) // 1000
#: Each number as the pages write it, by its name there.
_NUMBERS = {
    "REQUESTS_MAX": f"{requests.REQUESTS_MAX:,}",
    "PROJECT_IDS_MAX": f"{requests.PROJECT_IDS_MAX:,}",
    "REQUESTS_KEPT_MAX": f"{agent.REQUESTS_KEPT_MAX:,}",
    "LOST_S": f"{_LOST_S} s",
    "ANONYMOUS_CLIENTS_MAX": f"{ANONYMOUS_CLIENTS_MAX:,}",
    "DIRECTORY_ENTRIES_MAX": f"{agent.DIRECTORY_ENTRIES_MAX:,}",
    "RING_BYTES": f"{agent.RING_BYTES // MIB} MiB",
    "MESSAGE_BYTES_MAX": f"{MESSAGE_BYTES_MAX // MIB} MiB",
    "HEADER_BYTES_MAX": f"{HEADER_BYTES_MAX // MIB} MiB",
    "IMAGE_WORKER_MEMORY_BYTES": f"{worker.MEMORY_BYTES // MIB} MiB",
    "IMAGE_WORKER_CPU_S": f"{worker.CPU_S} s",
    "TEMPLATE_WORKER_MEMORY_BYTES": f"{builds.MEMORY_BYTES // MIB} MiB",
    "TEMPLATE_WORKER_CPU_S": f"{builds.CPU_S // 60} min",
    "LAYERS_MAX": f"{LAYERS_MAX}",
    "LAYER_FILES_MAX": f"{LAYER_FILES_MAX:,}",
    "PLACEMENTS_MAX": f"{PLACEMENTS_MAX:,}",
    "PREEMPTIONS_MAX": f"{PREEMPTIONS_MAX}",
    "SANDBOXES_BYTES_MAX": f"{project_handlers.SANDBOXES_BYTES_MAX / GIB:g} GiB",
    "LABELS_MAX": f"{limits.LABELS_MAX}",
    "ENV_ENTRIES_MAX": f"{limits.ENV_ENTRIES_MAX:,}",
    "ENV_BYTES_MAX": f"{limits.ENV_BYTES_MAX // KIB} KiB",
    "MAIN_ARGS_BYTES_MAX": f"{limits.MAIN_ARGS_BYTES_MAX // KIB} KiB",
    "VOLUMES_PER_SANDBOX_MAX": f"{limits.VOLUMES_PER_SANDBOX_MAX}",
    "SECRETS_PER_SANDBOX_MAX": f"{limits.SECRETS_PER_SANDBOX_MAX}",
    "REQUESTS_BYTES_MAX": f"{requests.REQUESTS_BYTES_MAX // MIB} MiB",
    "TOMBSTONE_KEPT_MS": f"{tables.TOMBSTONE_KEPT_MS / 3600000:g} hour",
    "TOMBSTONES_MAX": f"{tables.TOMBSTONES_MAX:,}",
    "TOMBSTONES_BYTES_MAX": f"{tables.TOMBSTONES_BYTES_MAX // MIB} MiB",
    "EVENTS_MAX": f"{events.EVENTS_MAX:,}",
    "EVENTS_BYTES_MAX": f"{events.EVENTS_BYTES_MAX // MIB} MiB",
    "VOLUMES_MAX": f"{volume_handlers.VOLUMES_MAX:,}",
    "OWNER_BYTES_MAX": f"{catalogue.OWNER_BYTES_MAX // MIB} MiB",
    "CATALOGUE_BYTES_MAX": f"{catalogue.CATALOGUE_BYTES_MAX // MIB} MiB",
    "SECRETS_MAX": f"{secret_handlers.SECRETS_MAX}",
    "SECRET_BYTES_MAX": f"{limits.SECRET_BYTES_MAX // KIB} KiB",
    "PROJECT_LOGINS_MAX": f"{secret_handlers.PROJECT_LOGINS_MAX}",
    "LOGINS_MAX": f"{secret_handlers.LOGINS_MAX}",
    "TOKENS_MAX": f"{tokens.TOKENS_MAX:,}",
    "USAGE_DAYS_MAX": f"{usage.DAYS_MAX} days",
    "CALLS_MAX": f"{limits.CALLS_MAX:,}",
    "CALL_BYTES_MAX": f"{limits.CALL_BYTES_MAX // MIB} MiB",
    "CALLS_PER_CLIENT_MAX": f"{limits.CALLS_PER_CLIENT_MAX:,}",
    "CALL_BYTES_PER_CLIENT_MAX": f"{limits.CALL_BYTES_PER_CLIENT_MAX // MIB} MiB",
    "STREAMS_MAX": f"{STREAMS_MAX:,}",
    "MEMORY_BYTES_DEFAULT": f"{limits.MEMORY_BYTES_DEFAULT / GIB:g} GiB",
    "DISK_BYTES_DEFAULT": f"{limits.DISK_BYTES_DEFAULT / GIB:g} GiB",
    "VOLUME_BYTES_DEFAULT": f"{limits.VOLUME_BYTES_DEFAULT / GIB:g} GiB",
    "PROCESSES_DEFAULT": f"{limits.PROCESSES_DEFAULT:,}",
    "OPEN_FILES_DEFAULT": f"{limits.OPEN_FILES_DEFAULT:,}",
    "DISK_OVERCOMMIT": f"{DISK_OVERCOMMIT}",
    "EXECS_BYTES_MAX": f"{agent.EXECS_BYTES_MAX // MIB} MiB",
    "EXECS_RUNNING_MAX": f"{agent.EXECS_RUNNING_MAX}",
    "SUPERVISOR_MESSAGES_PER_S": f"{agent.SUPERVISOR_MESSAGES_PER_S}",
    "FILE_CALLS_MAX": f"{agent.FILE_CALLS_MAX}",
    "FILE_CALLS_NODE_MAX": f"{agent.FILE_CALLS_NODE_MAX}",
    "FILE_WATCHES_MAX": f"{agent.FILE_WATCHES_MAX}",
    "FILE_WATCHES_NODE_MAX": f"{agent.FILE_WATCHES_NODE_MAX}",
    "WATCHED_DIRECTORIES_SANDBOX_MAX": f"{agent.WATCHED_DIRECTORIES_SANDBOX_MAX:,}",
    "WATCHED_DIRECTORIES_NODE_MAX": f"{agent.WATCHED_DIRECTORIES_NODE_MAX:,}",
    "FORWARDS_MAX": f"{agent.FORWARDS_MAX}",
    "FORWARDS_NODE_MAX": f"{agent.FORWARDS_NODE_MAX:,}",
    "EMULATION_OVERHEAD_BYTES": f"{qemu.OVERHEAD_BYTES[qemu.EMULATION] // MIB} MiB",
    "SAVE_S": f"{SAVE_S:g} s",
}


@pytest.fixture(scope="module")
def written() -> dict[str, list[tuple[str, str]]]:
    """For each name in the pages, the pages that have it, with the last words before it."""
    found: dict[str, list[tuple[str, str]]] = {}
    for page, text in read_pages().items():
        for mark in re.finditer(r"<!--([A-Z_]+)-->", text):
            words = text[max(0, mark.start() - 40) : mark.start()].split()
            found.setdefault(mark[1], []).append((page, " ".join(words)))
    return found


@pytest.mark.parametrize("name", _NUMBERS)
def test_a_page_has_the_number_of_the_code(name: str, written) -> None:
    number = _NUMBERS[name]
    assert name in written, f"no page has {number}<!--{name}-->"
    for page, words in written[name]:
        assert re.search(rf"(?<![\d.,]){re.escape(number)}$", words), f"{page} must say {number}"


def test_each_name_in_a_page_has_a_number(written) -> None:
    assert not written.keys() - _NUMBERS.keys()
