"""Each symptom on the page about troubleshooting has a test that causes it, or a reason why not."""

import re

from prism_control.transport.errors import Cause
from tests.rigs.programs import ROOT

_PAGE = (ROOT / "docs/operations/troubleshooting.md").read_text()
_HERE = "test_troubleshooting.py::test_"
_MEMBERS = "control/test_unreachable_members.py::test_"
#: The name of each row, and the beginning of the id of its test in tests/integration. The name is
#: the first cell, or for a sentence the name in its comment: <!-- symptom: NAME -->.
_TESTS = {
    "slow-writes": f"{_HERE}the_metrics_show_whose_disk",
    "`QUEUE_FULL`": f"{_HERE}a_full_queue",
    "`OVERLOADED`": f"{_HERE}a_refused_create",
    "`TOO_MANY_CALLS`": f"{_HERE}a_refused_create",
    "pending": f"{_HERE}a_pending_sandbox",
    "idle-node": f"{_HERE}the_list_of_nodes_names",
    "memory-pressure": "test_causes.py::test_memory_pressure",
    "disk-pressure": ("agent/recovery/test_full_disk.py::test_sandbox_that_floods_the_disk"),
    "scheduled": f"{_HERE}the_list_shows_the_silent_node",
    "leader-changes": f"{_HERE}a_leader_that_stands_still",
    "no-leader": "control/test_writes.py::test_without_a_majority",
    "noisy-client": f"{_HERE}the_audit_log_shows_whose_calls",
    "compacted": "control/test_endpoints.py::test_restarted_node",
    "slow-commands": f"{_HERE}commands_at_the_cpu_limit",
    "`Too many open files`": f"{_HERE}a_control_node_without_file_descriptors",
    "`dns`": f"{_MEMBERS}names_that_vanish",
    "`timeout`": f"{_MEMBERS}a_partition",
    "`no_route`": f"{_MEMBERS}a_partition",
    "`no_inbound`": f"{_MEMBERS}a_follower_whose_raft_port_is_closed",
    "`no_local_port`": f"{_MEMBERS}a_follower_without_a_free_local_port",
    "`open_files`": f"{_HERE}a_control_node_without_file_descriptors",
    "`refused`": f"{_HERE}a_stopped_member",
    "`tls`": f"{_HERE}a_stopped_member",
    "`rejected`": "control/test_membership.py::test_member_of_another_cluster_is",
    "`no_acknowledgement`": f"{_HERE}a_follower_whose_disk_hangs",
    "`connection`": f"{_HERE}a_port_that_closes_each_connection",
}
#: Prism names no cause for these: the first is only a long time, and the kernel prints the second.
_WITHOUT_TEST = {
    "slow-vm-snapshots",
    "ext4-shutdown",
}


def test_each_symptom_has_a_test() -> None:
    tables = re.findall(r"^\| (?:symptom|cause) \|.*\n.*\n((?:\|.*\n)+)", _PAGE, re.M)
    cells = [row.split("|")[1].strip() for table in tables for row in table.splitlines()]
    symptoms = {re.sub(r".*<!-- symptom: (\S+) -->", r"\1", cell) for cell in cells}
    assert symptoms - {""} == _TESTS.keys() | _WITHOUT_TEST
    assert {f"`{cause}`" for cause in Cause} <= symptoms
    for test in _TESTS.values():
        file, name = test.split("::")
        assert f"def {name}" in (ROOT / "tests/integration" / file).read_text()
