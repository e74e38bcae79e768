"""Causes symptoms of docs/operations/troubleshooting.md, and looks where that page says.

tests/unit/test_troubleshooting_page.py names the test of each symptom.
"""

import json
import re
import resource
import socketserver
import threading
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import ExecTimeoutError
from prism_contract.rpc.status import RemoteError, from_rpc_error
from tests import needs
from tests.rigs import faults
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import CLOSED, OWN_TLS, ControlNode, logs_on_failure
from tests.rigs.fault_injector import FaultInjector, build
from tests.rigs.preludes import short_lease
from tests.rigs.programs import prismctl, run_program
from tests.rigs.waiting import WAIT_S, until, wait_for

#: Each sync of a slow disk takes this much longer, which is too little for an election.
_SLOW_SYNC_S = 0.2
_OWN_CONNECTION = (("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0))


def with_injector(injector: FaultInjector, module: str) -> str:
    """Return a prelude that starts a daemon again, because a fork cannot preload a library."""
    return f"""
import os, sys
os.environ.update({injector.environment!r})
os.execv(sys.executable, [sys.executable, "-m", {module!r}, *sys.argv[1:]])
"""


def start_with_injectors(cluster: Cluster) -> dict[ControlNode, FaultInjector]:
    needs.programs("cc").check()
    library = build(cluster.directory)
    injectors = {it: FaultInjector(library, it.directory / "faults") for it in cluster.nodes}
    for node, injector in injectors.items():
        node.program = ("-c", with_injector(injector, "prism_control.main"))
    cluster.start()
    return injectors


def wait_for_cause(node: ControlNode, peer: ControlNode, cause: str, text: str) -> None:
    """Wait until the metrics, the log and the list of control nodes all name a cause."""
    sample = f'prism_raft_peer_error{{cause="{cause}",peer="{peer.name}"}}'
    wait_for(sample, lambda: node.metric(sample) == 1)
    wait_for(f"the log has {text!r}", lambda: text in node.log)
    wait_for(
        f"the list has {text!r}",
        lambda: any(text in it.error for it in node.call("ListControlNodes").control_nodes),
    )


def errors_of_burst(node: ControlNode, count: int) -> list[RemoteError]:
    """Send single creates all at once, and return the errors."""
    request = pb.CreateSandboxRequest()
    create = node.sandboxes.CreateSandbox
    calls = [create.future(request, timeout=WAIT_S) for _ in range(count)]
    return [from_rpc_error(error) for call in calls if (error := call.exception())]


def test_the_metrics_show_whose_disk_makes_writes_slow(tmp_path: Path) -> None:
    def slow(node: ControlNode, metric: str) -> float:
        name = f"prism_raft_{metric}_seconds"
        return node.metric(f"{name}_count") - node.metric(f'{name}_bucket{{le="0.1"}}')

    with Cluster(tmp_path, 3, start=False) as cluster:
        injectors = start_with_injectors(cluster)
        leader = cluster.leader()
        followers = cluster.followers()
        commits = slow(leader, "commit")
        syncs = {node: slow(node, "fsync") for node in followers}
        for node in followers:
            injectors[node].slow_disk(_SLOW_SYNC_S)
        leader.create()
        assert slow(leader, "commit") > commits
        wait_for("slow syncs", lambda: all(slow(it, "fsync") > syncs[it] for it in followers))


def test_a_follower_whose_disk_hangs_does_not_count(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, start=False) as cluster:
        injectors = start_with_injectors(cluster)
        leader = cluster.leader()
        sick = cluster.followers()[0]
        injectors[sick].slow_disk(10 * WAIT_S)
        leader.create()
        wait_for_cause(leader, sick, "no_acknowledgement", f"{sick.name} acknowledges no entries")
        for node in cluster.nodes:
            wait_for(
                f"{node.name} does not count it",
                lambda: "3 voters, 2 reachable" in prismctl(node.api, "info").stdout,  # noqa: B023
            )
        assert "the disk does not respond" in sick.wait_readyz(503, "")
        injectors[sick].slow_disk(0)
        wait_for("it counts again", lambda: leader.metric("prism_raft_reachable_voters") == 3)


def test_a_leader_that_stands_still_is_counted_as_a_change_and_named(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3) as cluster:
        frozen = cluster.leader()
        others = cluster.followers()
        before = {node: node.metric("prism_raft_leader_changes_total") for node in others}
        faults.pause(frozen)
        leader = wait_for("a new leader", lambda: next((it for it in others if it.leads), None))
        assert leader.metric("prism_raft_leader_changes_total") > before[leader]
        wait_for_cause(leader, frozen, "timeout", "it accepts connections, but does not answer")


def test_a_stopped_member_and_a_stranger_at_its_address_are_told_apart(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, OWN_TLS) as cluster:
        leader = cluster.leader()
        member = cluster.followers()[0]
        member.kill()
        wait_for_cause(leader, member, "refused", "nothing listens there")
        stranger = ControlNode(tmp_path / "stranger", "stranger", (OWN_TLS, "--bootstrap"))
        stranger.raft = member.raft
        with logs_on_failure(stranger):
            stranger.start()
            wait_for_cause(leader, member, "tls", "the TLS handshake fails (CERTIFICATE_VERIFY")


def test_a_port_that_closes_each_connection_is_named(tmp_path: Path) -> None:
    """A proxy does that if nothing runs behind it."""

    class Closer(socketserver.TCPServer):
        allow_reuse_address = True

    with Cluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        member = cluster.followers()[0]
        member.kill()
        # The end of the old connection has the same cause, and must not count.
        wait_for_cause(leader, member, "refused", "nothing listens there")
        host, port = member.raft.split(":")
        with Closer((host, int(port)), socketserver.BaseRequestHandler) as server:
            threading.Thread(target=server.serve_forever, args=(0.05,)).start()
            try:
                text = f"{member.name} at {member.raft}: the connection was lost"
                wait_for_cause(leader, member, "connection", text)
            finally:
                server.shutdown()


def test_a_control_node_without_file_descriptors_logs_that_as_the_cause(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3) as cluster:
        node, other = cluster.followers()
        assert node.process is not None
        process = psutil.Process(node.process.pid)
        process.rlimit(resource.RLIMIT_NOFILE, (3, process.rlimit(resource.RLIMIT_NOFILE)[1]))
        other.kill()
        text = "no file descriptor is free ([Errno 24] Too many open files"
        wait_for("the log says why", lambda: text in node.log)


def test_the_log_says_when_clients_have_half_of_the_file_descriptors(tmp_path: Path) -> None:
    prelude = "import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))"
    with Cluster(tmp_path, 1, prelude=prelude) as cluster, ExitStack() as stack:
        node = cluster.control
        for _ in range(130):
            channel = stack.enter_context(node.open_channel(_OWN_CONNECTION))
            channel.unary_unary("/prism.cluster.v1.ClusterService/GetCluster")(b"", timeout=WAIT_S)
        wait_for("the log says so", lambda: "new connections replace idle ones" in node.log)


def test_a_full_queue_is_named_and_counted(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, "--create-queue-size=5", start=False) as cluster:
        node = cluster.control
        start_with_injectors(cluster)[node].slow_disk(_SLOW_SYNC_S)
        errors = wait_for("refusals", lambda: errors_of_burst(node, 200))
        assert {it.reason for it in errors} == {"QUEUE_FULL"}
        assert "the create queue is full: 5 requests are waiting" in errors[0].message
        assert errors[0].retry_after_s
        assert node.metric('prism_batcher_queue_capacity{op="create"}') == 5
        assert node.metric('prism_batcher_rejected_total{op="create"}') == len(errors)


#: One create begins in many iterations of the loop, and no burst is tolerated.
_SLOW_LEADER = """
from prism_control.batching import admission
admission._TURN_COST = 1
admission._BURST_S = admission._WAIT_MAX_S = 0
"""
_FEW_CALLS = """
from prism_daemon_base.grpc_server.call_limiter import CallLimiter
CallLimiter.__init__.__kwdefaults__["calls_per_client_max"] = 3
"""


@pytest.mark.parametrize(
    ("prelude", "reason", "text"),
    [
        (_SLOW_LEADER, "OVERLOADED", "more creates arrive than the cluster can serve"),
        (_FEW_CALLS, "TOO_MANY_CALLS", "this connection already has 3 calls in progress"),
    ],
    ids=["OVERLOADED", "TOO_MANY_CALLS"],
)
def test_a_refused_create_says_why_and_when_to_retry(
    tmp_path: Path, prelude: str, reason: str, text: str
) -> None:
    with Cluster(tmp_path, 1, prelude=prelude) as cluster:
        errors = wait_for("refusals", lambda: errors_of_burst(cluster.control, 200))
        assert {it.reason for it in errors} == {reason}
        assert text in errors[0].message
        assert errors[0].retry_after_s


def test_the_audit_log_shows_whose_calls_are_the_most(tmp_path: Path) -> None:
    audit = tmp_path / "audit"

    def creates() -> list[dict[str, str]]:
        lines = map(json.loads, audit.read_text().split("\n")[:-1])
        return [it for it in lines if it["method"].endswith("/CreateSandbox")]

    counts = {"greedy": 20, "modest": 1}
    with Cluster(tmp_path, 1, CLOSED, f"--audit-log={audit}") as cluster:
        for name, count in counts.items():
            token = cluster.control.call("CreateToken", name=name, role="ROLE_USER").secret
            for _ in range(count):
                cluster.control.call("CreateSandbox", (("authorization", f"Bearer {token}"),))
        wait_for("each call has a line", lambda: len(creates()) == sum(counts.values()))
        assert Counter(it["caller"] for it in creates()) == counts
        assert all(it["address"].startswith("127.0.0.1:") for it in creates())


#: The node reports its work sooner, and does not forget it during the test.
_FREQUENT_VITALS = """
from prism_agent.node import vitals
vitals._INTERVAL_S = 0.2
vitals._SAMPLES = 10_000
"""


@needs.cgroups
async def test_commands_at_the_cpu_limit_of_their_sandbox_are_named(tmp_path: Path) -> None:
    text = "at their sandbox's own CPU limit (--cpu)"
    busy = "while :; do :; done"
    async with Cluster(tmp_path, agents=["one"], agent_prelude=_FREQUENT_VITALS) as cluster:
        # Even a busy machine has 2 % of a core for it.
        sandbox = await cluster.prism.create(name="small", cpu="20m")
        assert text not in cluster.run("info")

        async def is_named() -> bool:
            with pytest.raises(ExecTimeoutError):
                await sandbox.exec(busy, timeout=1.5)
            return text in cluster.run("info")

        await until(is_named)
        await sandbox.start_exec(busy)
        wait_for(
            "the usage and the limit",
            lambda: re.search(r" [1-9]\d*m/20m ", cluster.run("sandbox top small")),
        )


async def test_a_pending_sandbox_says_what_each_node_lacks(tmp_path: Path) -> None:
    flags = ("--runtime=fake", "--slots=1")
    async with Cluster(tmp_path, agents=["one"], agent_flags=flags) as cluster:
        await cluster.prism.create()
        cluster.control.create("late")
        wait_for("the reason", lambda: "slot" in cluster.run("sandbox info late"))
        info = cluster.run("sandbox info late")
        assert "PENDING" in info
        assert "one" in info


async def test_the_list_shows_the_silent_node_of_a_scheduled_sandbox(tmp_path: Path) -> None:
    async with (
        Cluster(
            tmp_path, prelude=short_lease(600), agents=["one"], agent_flags=["--runtime=fake"]
        ) as cluster,
        faults.agent_frozen(cluster.agents["one"]),
    ):
        cluster.control.create("late")
        wait_for("it is placed", lambda: "SCHEDULED" in cluster.run("sandbox info late"))
        wait_for("the list shows it", lambda: "SUSPECT" in cluster.run("node ls"))


async def test_the_list_of_nodes_names_a_slow_disk(tmp_path: Path) -> None:
    needs.programs("cc").check()
    injector = FaultInjector(build(tmp_path), tmp_path / "faults")
    prelude = with_injector(injector, "prism_agent.main")
    async with Cluster(
        tmp_path, agents=["one"], agent_flags=["--runtime=fake"], agent_prelude=prelude
    ) as cluster:
        log = cluster.agents["one"].log
        wait_for("the agent has stored its session", lambda: "session control=" in log.read_text())
        injector.slow_disk(10 * WAIT_S)
        try:
            cluster.control.create()
            wait_for("a problem", lambda: "takes no new sandboxes" in cluster.run("node ls"))
            assert "slow disk" in cluster.run("node ls")
            assert "slow disk" in cluster.run("node info one")
        finally:
            injector.slow_disk(0)


@needs.agent_rights
async def test_the_list_of_nodes_names_a_full_disk(tmp_path: Path) -> None:
    disk = tmp_path / "one"
    disk.mkdir()
    run_program("mount", "-t", "tmpfs", "-o", "size=200m,mode=700", "prism-test", str(disk))
    try:
        async with Cluster(tmp_path, agents=["one"], agent_flags=["--runtime=fake"]) as cluster:
            free_bytes = psutil.disk_usage(str(disk)).free
            run_program("fallocate", f"--length={free_bytes - 8 * 2**20}", str(disk / "ballast"))
            wait_for("a problem", lambda: "of disk space left" in cluster.run("node ls"))
    finally:
        run_program("umount", "--lazy", str(disk))
