"""The numbers in the documentation are those of the code.

Other tests import these constants, so they pass with any value.
"""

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
from tests.promises.table import ROOT

_LIVENESS = LivenessConfig()
_LOST_S = (_LIVENESS.lease_ms_min * 11 // 10 + _LIVENESS.margin_ms) // 1000
#: The page with the limits of parsers.
_INPUT = "security/untrusted-input"


@pytest.mark.parametrize(
    ("page", "words"),
    [
        ("concepts", f"(at most {requests.REQUESTS_MAX:,})"),
        ("concepts", f"more than {requests.PROJECT_IDS_MAX:,} ids"),
        ("concepts", f"last {agent.REQUESTS_KEPT_MAX:,} execs of each sandbox"),
        ("concepts", f"After about {_LOST_S} s its sandboxes are `LOST`"),
        (_INPUT, f"of a daemon, and {ANONYMOUS_CLIENTS_MAX:,} connections"),
        (_INPUT, f"| {agent.DIRECTORY_ENTRIES_MAX:,} entries in a list"),
        (_INPUT, f"| {agent.RING_BYTES // MIB} MiB for each command"),
        (_INPUT, f"| {MESSAGE_BYTES_MAX // MIB} MiB for a message"),
        (_INPUT, f"| {HEADER_BYTES_MAX // MIB} MiB of headers for each file"),
        (_INPUT, f"| {worker.MEMORY_BYTES // MIB} MiB of memory, and {worker.CPU_S} s of CPU"),
        (_INPUT, f"| {builds.MEMORY_BYTES // MIB} MiB of memory, and {builds.CPU_S // 60} min"),
        (_INPUT, f"; {LAYERS_MAX} layers, each with up to {LAYER_FILES_MAX:,} files"),
        ("limits", f"In one pass: {PLACEMENTS_MAX:,} placements"),
        ("limits", f"room, {PREEMPTIONS_MAX} preemptions"),
        ("limits", f"¾ of {project_handlers.SANDBOXES_BYTES_MAX / GIB:g} GiB. Each counts"),
        ("limits", f": {limits.LABELS_MAX} labels, {limits.ENV_ENTRIES_MAX:,} variables"),
        ("limits", f"variables with {limits.ENV_BYTES_MAX // KIB} KiB"),
        ("limits", f", {limits.MAIN_ARGS_BYTES_MAX // KIB} KiB of arguments"),
        ("limits", f"arguments, {limits.VOLUMES_PER_SANDBOX_MAX} volumes"),
        ("limits", f"volumes, {limits.SECRETS_PER_SANDBOX_MAX} secrets"),
        ("limits", f"ids, {requests.REQUESTS_BYTES_MAX // MIB} MiB of large specs"),
        ("limits", f"cluster | {tables.TOMBSTONE_KEPT_MS / 3_600_000:g} hour,"),
        ("limits", f"hour, {tables.TOMBSTONES_MAX:,} rows"),
        ("limits", f"rows, {tables.TOMBSTONES_BYTES_MAX // MIB} MiB of specs"),
        ("limits", f"| {events.EVENTS_MAX:,} changes, {events.EVENTS_BYTES_MAX // MIB} MiB"),
        ("limits", f"| volumes | project | ¾ of {volume_handlers.VOLUMES_MAX:,}."),
        ("limits", f"| {catalogue.OWNER_BYTES_MAX // MIB} MiB of rows"),
        ("limits", f"The cluster has {catalogue.CATALOGUE_BYTES_MAX // MIB} MiB"),
        ("limits", f"| {secret_handlers.SECRETS_MAX}, each of"),
        ("limits", f", each of {limits.SECRET_BYTES_MAX // KIB} KiB"),
        ("limits", f"| {secret_handlers.PROJECT_LOGINS_MAX}; for `default`"),
        ("limits", f"for `default`, {secret_handlers.LOGINS_MAX}."),
        ("limits", f"The cluster has {tokens.TOKENS_MAX:,}."),
        ("limits", f"| {usage.DAYS_MAX} days"),
        ("limits", f"¾ of {limits.CALLS_MAX:,} calls and of {limits.CALL_BYTES_MAX // MIB} MiB"),
        ("limits", f"One connection: {limits.CALLS_PER_CLIENT_MAX:,} and"),
        ("limits", f"and {limits.CALL_BYTES_PER_CLIENT_MAX // MIB} MiB. Further calls fail"),
        ("limits", f"of which {STREAMS_MAX:,} can be streams"),
        ("limits", f"`--memory`, {limits.MEMORY_BYTES_DEFAULT / GIB:g} GiB"),
        ("limits", f"`--disk`, {limits.DISK_BYTES_DEFAULT / GIB:g} GiB"),
        ("limits", f"of the volume, {limits.VOLUME_BYTES_DEFAULT / GIB:g} GiB"),
        ("limits", f"| {limits.PROCESSES_DEFAULT:,}. All sandboxes"),
        ("limits", f"| {limits.OPEN_FILES_DEFAULT:,} for each process"),
        ("limits", f"offers {DISK_OVERCOMMIT} times its free space"),
        ("limits", f"Ended commands keep {agent.EXECS_BYTES_MAX // MIB} MiB"),
        ("limits", f"| {agent.EXECS_RUNNING_MAX}. Their supervisor"),
        ("limits", f"`prism-agent` {agent.SUPERVISOR_MESSAGES_PER_S} messages a second"),
        ("limits", f"| {agent.FILE_CALLS_MAX} for a sandbox, 96 for a project"),
        ("limits", f"96 for a project, {agent.FILE_CALLS_NODE_MAX} on the node"),
        ("limits", f"node: {agent.FILE_WATCHES_MAX}, 192 and {agent.FILE_WATCHES_NODE_MAX};"),
        ("limits", f"they cover {agent.WATCHED_DIRECTORIES_SANDBOX_MAX:,}, 75,000"),
        ("limits", f"and {agent.WATCHED_DIRECTORIES_NODE_MAX:,} directories"),
        ("limits", f"node: {agent.FORWARDS_MAX}, 768 and {agent.FORWARDS_NODE_MAX:,}. "),
        ("virtual-machines", f"it can use {qemu.OVERHEAD_BYTES[qemu.EMULATION] // MIB} MiB"),
        ("virtual-machines", f"A save may take {SAVE_S:g} s"),
    ],
)
def test_a_page_has_the_number_of_the_code(page: str, words: str) -> None:
    assert words in " ".join((ROOT / f"docs/{page}.md").read_text().split())
