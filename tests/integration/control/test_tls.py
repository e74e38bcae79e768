"""A whole cluster with an authority that its operator has made."""

import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from prism_client import Prism
from prism_contract.rpc import tls
from prism_contract.rpc.tls import PeerRole
from tests.rigs import certificates
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.programs import run_prismctl
from tests.rigs.runbooks import commands, run
from tests.rigs.waiting import WAIT_S, wait_for


def _use(api: str, rounds: list[str], stop: threading.Event) -> None:
    """Create, list and delete sandboxes all the time, with one connection."""
    with Prism(api) as prism:
        while not stop.wait(0.05):
            with prism.create() as sandbox:
                assert sandbox.id in {each.id for each in prism.sandboxes()}
            rounds.append(sandbox.id)


async def test_authority_is_replaced_while_the_cluster_serves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The commands are those in docs/operations/access.md."""
    old, new, live = (tmp_path / name for name in ("certificates", "new-certificates", "live"))
    names = ("control", "agent-test-node")
    certificates.make(old, "control", "agent/test-node", days=100)
    shutil.copytree(old, live)
    monkeypatch.setenv("PRISM_TLS_CA", str(live / "ca.pem"))
    steps = [line.replace("worker1", "test-node") for line in commands("Replace the authority")]
    run(steps[:2], tmp_path)
    both = (tmp_path / "both.pem").read_bytes()

    def is_accepted(address: str, directory: Path) -> bool:
        """Return whether a process with a certificate from this directory can connect."""
        key, certificate = (directory / name for name in ("control-key.pem", "control.pem"))
        credentials = grpc.ssl_channel_credentials(both, key.read_bytes(), certificate.read_bytes())
        own = (("grpc.use_local_subchannel_pool", 1), tls.target_name_option(PeerRole.CONTROL))
        with grpc.secure_channel(address, credentials, own) as channel:
            try:
                request = health_pb2.HealthCheckRequest()
                health_pb2_grpc.HealthStub(channel).Check(request, timeout=WAIT_S)
            except grpc.RpcError as error:
                assert error.code() is grpc.StatusCode.UNAVAILABLE  # noqa: PT017
                return False
            return True

    with Cluster(tmp_path, 3, *certificates.flags(live, "control")) as cluster:
        control = ",".join(node.api for node in cluster.nodes)
        agent = AgentProcess(
            tmp_path / "agent",
            control,
            "--runtime=fake",
            *certificates.flags(live, "agent-test-node"),
        )
        try:
            await agent.start()
            cluster.control.wait_for_ready_nodes("test-node")
            with ThreadPoolExecutor() as pool, ExitStack() as stack:
                rounds = []
                stop = threading.Event()
                client = pool.submit(_use, control, rounds, stop)
                stack.callback(stop.set)
                wait_for("the client works", lambda: rounds or client.done())
                (live / "ca.pem").write_bytes(both)
                run(steps[2:], tmp_path)
                for port in [port for node in cluster.nodes for port in (node.api, node.raft)]:
                    wait_for("it trusts both", partial(is_accepted, port, new))
                for file in [f"{name}{end}.pem" for name in names for end in ("-key", "")]:
                    shutil.copy(new / file, live)
                for node in cluster.nodes:
                    wait_for(
                        "it uses the new certificate",
                        lambda node=node: node.metric("prism_tls_certificate_expiry_seconds") > 1e7,
                    )
                shutil.copy(new / "ca.pem", live)
                for node in cluster.nodes:
                    wait_for(
                        "it refuses the old ones", lambda node=node: not is_accepted(node.api, old)
                    )
                rounds.clear()
                wait_for("the client goes on", lambda: len(rounds) > 3 or client.done())
            client.result()

            # Everybody else must connect again, and has not been restarted.
            leader = cluster.leader()
            leader.kill()
            cluster.leader()
            leader.start().wait_ready()
            run_prismctl(f"--api={leader.api}", "sandbox", "create", "--wait")
            assert leader.call("GetHealth", node="test-node").checks  # it calls the agent
        finally:
            await agent.end()


async def test_a_node_with_a_certificate_of_yours_is_locked_out_by_its_name(tmp_path: Path) -> None:
    made = tmp_path / "certificates"
    certificates.make(made, "control", "agent", "agent/test-node")
    with Cluster(tmp_path, 1, *certificates.flags(made, "control")) as cluster:
        (node,) = cluster.nodes
        assert node.reason("CreateJoinToken") == "WRONG_STATE"  # it has no key to sign with
        for name, answer in (("agent-test-node", "was removed"), ("agent", "use another --name")):
            agent = AgentProcess(
                tmp_path / name, node.api, "--runtime=fake", *certificates.flags(made, name)
            )
            try:
                await agent.start()
                if name != "agent":
                    node.wait_for_nodes(1)
                    node.call("DeleteNode", node="test-node", force=True)
                wait_for(answer, lambda a=agent, text=answer: text in a.log.read_text())
            finally:
                await agent.end()
        assert not node.call("ListNodes").nodes


def test_regions_need_authorities_of_their_own(tmp_path: Path) -> None:
    certificates.make(tmp_path, "control")
    flags = certificates.flags(tmp_path, "control")
    with (
        Cluster(tmp_path / "east", 1, *flags) as east,
        Cluster(tmp_path / "west", 1, *flags) as west,
    ):
        here = east.nodes[0]
        there = west.nodes[0]
        join = ("region", "join", "west", there.api, "--here=east", f"--token={there.token}")
        refused = run_prismctl(*join, status=1, PRISM_API=here.api)
        assert "same certificate authority" in refused.stderr
        assert not here.call("ListRegions").regions
        assert not there.call("ListRegions").regions
