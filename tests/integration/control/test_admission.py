"""Which machines a cluster with an authority of its own lets in, and how it locks them out."""

import asyncio
import os
import shutil
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from pathlib import Path

import grpc
import pytest
from prism.node.v1 import node_pb2

from prism_client import Prism
from prism_contract.errors import StartupError
from prism_contract.rpc import tls
from prism_contract.rpc.tls import CertificateFiles, PeerRole
from prism_control.api.access import rules
from prism_control.calls.agent_calls import method_kind
from prism_control.node.own_authority import OwnAuthority
from prism_control.scaling.authority import NodeAuthority
from prism_daemon_base import certificates
from tests import needs
from tests.rigs import forks
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import CLOSED, OWN_TLS, ControlNode, logs_on_failure
from tests.rigs.programs import checked, environment, prismctl
from tests.rigs.runbooks import Machine
from tests.rigs.tokens import Method, bearer, call, methods
from tests.rigs.waiting import wait_for

_OPTIONS = (("grpc.use_local_subchannel_pool", 1), tls.target_name_option(PeerRole.CONTROL))
_FORWARDED = (("prism-origin", "ipv4:127.0.0.1:1"),)
NOBODY = 65534


@pytest.fixture(scope="module")
def control(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlNode]:
    directory = tmp_path_factory.mktemp("cluster")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LOCAL_NODES_DIRECTORY", str(directory / "nodes"))
        with Cluster(directory, 1, OWN_TLS) as made:
            yield made.nodes[0]


def reasons(server: ControlNode, files: CertificateFiles, paths: frozenset[str]) -> set[str]:
    """Return how a control node answers calls that are made with a certificate."""
    contents = (Path(each).read_bytes() for each in (files.key, files.certificate))
    assert server.authorities is not None
    credentials = grpc.ssl_channel_credentials(server.authorities.read_bytes(), *contents)
    with grpc.secure_channel(server.api, credentials, _OPTIONS) as channel:
        errors = [call(channel, Method(path, method_kind(path))) for path in paths]
    return {error.reason if error else "" for error in errors}


def files_of(agent: AgentProcess) -> CertificateFiles:
    """Return a copy of the certificate of an agent, as a thief has it."""
    copy = shutil.copytree(agent.data_dir / "tls", agent.data_dir.with_suffix(".stolen"))
    return CertificateFiles(*(str(copy / name) for name in ("agent.pem", "agent.pem", "ca.pem")))


def is_ready(node: ControlNode, name: str) -> bool:
    found = {each.name: each.state for each in node.call("ListNodes").nodes}
    return found.get(name) == node_pb2.NODE_STATE_READY


@asynccontextmanager
async def joined(node: ControlNode, data: Path, *flags: str) -> AsyncIterator[AgentProcess]:
    """Run an agent with the name of its directory. The block begins when it has registered."""
    agent = AgentProcess(data, node.api, "--runtime=fake", f"--name={data.name}", *flags)
    try:
        await agent.start()
        await asyncio.to_thread(wait_for, data.name, partial(is_ready, node, data.name))
        yield agent
    finally:
        await agent.end()


def refusal_of_agent(node: ControlNode, data: Path, *flags: str) -> str:
    arguments = ["-m", "prism_agent.main", "--runtime=fake", f"--data-dir={data}", *flags]
    done = forks.run("prism-agent", [*arguments, f"--control={node.api}"], environment())
    return checked(done, 1).stderr.decode()


async def test_a_removed_node_is_locked_out_until_it_is_invited_again(
    control: ControlNode, tmp_path: Path
) -> None:
    (invitation,) = control.agent_flags
    token_file = tmp_path / "token"
    token_file.write_text(invitation.partition("=")[2])
    async with joined(control, tmp_path / "worker", f"--join-token-file={token_file}") as agent:
        stolen = files_of(agent)
        assert "NODE_LOCKED_OUT" not in reasons(control, stolen, rules.AGENTS)
        # Whoever has the invitation cannot take the name of a node that is there.
        other = tmp_path / "other"
        assert "already has a node worker" in refusal_of_agent(
            control, other, "--name=worker", invitation
        )

        assert "use --force" in prismctl(control.api, "node", "rm", "worker", status=1).stderr
        prismctl(control.api, "node", "rm", "worker", "--force")
        wait_for("it knows", lambda: "was removed from this cluster" in agent.log.read_text())
        assert reasons(control, stolen, rules.AGENTS) == {"NODE_LOCKED_OUT"}
        assert "was revoked" in refusal_of_agent(control, other, "--name=disguise", invitation)
        assert not is_ready(control, "worker")

        token_file.write_text(control.call("CreateJoinToken").secret)
        wait_for("it is back", partial(is_ready, control, "worker"))
        assert reasons(control, stolen, rules.AGENTS) == {"NODE_LOCKED_OUT"}
    control.call("DeleteNode", node="worker", force=True)


async def test_an_agent_keeps_its_certificate_if_another_cluster_invites_it(
    control: ControlNode, tmp_path: Path
) -> None:
    """This happens if somebody tries a restore on a machine that has an agent."""
    data = tmp_path / "loyal"
    async with joined(control, data, *control.agent_flags):
        before = (data / "tls" / "agent.pem").read_bytes()
        # The agent stores the id of its cluster a moment after the leader has registered it.
        own = control.cluster().id
        state = data / "node"
        await asyncio.to_thread(wait_for, "the id of the cluster", lambda: own in state.read_text())
    with Cluster(tmp_path / "other", 1, OWN_TLS) as other:
        (foreign_node,) = other.nodes
        assert "use a new --data-dir" in refusal_of_agent(
            foreign_node, data, *foreign_node.agent_flags
        )
    assert (data / "tls" / "agent.pem").read_bytes() == before
    control.call("DeleteNode", node="loyal", force=True)


def test_a_join_token_allows_only_what_it_is_for(control: ControlNode, tmp_path: Path) -> None:
    def new_control_node(token: str) -> str:
        late = ControlNode(
            tmp_path / "late", "late", [f"--join={control.raft}", f"--join-token={token}"]
        )
        with logs_on_failure(late):
            assert late.start().wait() == 1
        return late.log

    for_agents, for_control = (
        control.call("CreateJoinToken", for_control_nodes=each).secret for each in (False, True)
    )
    short = control.call("CreateJoinToken", ttl={"nanos": 1_000_000}).secret
    for token in (for_agents, for_control):
        assert control.reason("ListSandboxes", bearer(token)) == "UNAUTHENTICATED"
    for token in (for_control, short, control.token):
        assert "not for agents" in refusal_of_agent(
            control, tmp_path / "a", f"--join-token={token}"
        )
    assert "not for control nodes" in new_control_node(for_agents)
    prismctl(control.api, "invite", "revoke")
    assert "was revoked" in refusal_of_agent(control, tmp_path / "a", f"--join-token={for_agents}")
    assert control.log.count("gave the certificate authority") == 0
    new_control_node(for_control)
    assert control.log.count("gave the certificate authority") == 0


async def test_a_certificate_makes_nobody_an_operator(control: ControlNode, tmp_path: Path) -> None:
    names = ("control.pem", "control-key.pem", "ca.pem")
    of_control = CertificateFiles(*(str(control.data / "tls" / name) for name in names))
    # Also the token that a control node makes for the agent of its own machine works only once.
    flag = f"--join-token-file={control.data / 'agent.token'}"
    async with joined(control, tmp_path / "beside", flag) as agent:
        for files in (of_control, files_of(agent)):
            assert reasons(control, files, frozenset(rules.ROLES)) <= {
                "UNAUTHENTICATED",
                "PERMISSION_DENIED",
            }
        assert "not valid any more" in refusal_of_agent(control, tmp_path / "second", flag)
    control.call("DeleteNode", node="beside", force=True)


def test_a_machine_of_a_group_is_renewed_and_ends_with_its_group(control: ControlNode) -> None:
    nodes = control.directory.parent / "nodes"
    options = ("--provider=local", "--max=1", "--option=runtime=fake", "--idle=1s")
    prismctl(control.api, "node-group", "create", "cpu", *options)
    prismctl(control.api, "create", "one")
    (directory,) = nodes.iterdir()
    copy = control.directory / "copy"
    copy.mkdir()
    files = CertificateFiles(*(str(copy / f"{kind}.pem") for kind in ("cert", "key", "ca")))

    def is_renewed() -> bool:
        for file in directory.glob("*.pem"):
            shutil.copy(file, copy)
        try:
            return tls.Identity(PeerRole.AGENT, files).current().expire_time_s > in_a_month_s
        except StartupError:  # only one of the files is new
            return False

    in_a_month_s = time.time() + 30 * 86400
    wait_for("a longer certificate", is_renewed)
    wait_for(
        "it registers with it", lambda: (directory / "log").read_text().count(": session ") > 1
    )
    assert "NODE_LOCKED_OUT" not in reasons(control, files, rules.AGENTS)
    # The first one was in the settings of the machine, where others may have read it.
    (copy / "first").mkdir()
    first = CertificateFiles(*(str(copy / "first" / f"{k}.pem") for k in ("cert", "key", "ca")))
    with pytest.MonkeyPatch.context() as patch:
        own = (str(control.data / "tls" / n) for n in ("control.pem", "control-key.pem", "ca.pem"))
        patch.setattr(tls, "_identity", tls.Identity(PeerRole.CONTROL, CertificateFiles(*own)))
        signer = NodeAuthority(control.data / "tls/authority.pem")
        for kind, text in signer.new_certificate(directory.name, 0).items():
            (copy / "first" / f"{kind}.pem").write_text(text)
    assert reasons(control, first, rules.AGENTS) == {"NODE_LOCKED_OUT"}
    prismctl(control.api, "rm", "one")
    wait_for("no machine", lambda: not control.call("GetNodeGroup", name="cpu").instances)
    control.call("DeleteNodeGroup", name="cpu")
    assert reasons(control, files, rules.AGENTS) == {"NODE_LOCKED_OUT"}


async def test_regions_learn_each_others_authority_but_not_each_others_agents(
    tmp_path: Path,
) -> None:
    with (
        Cluster(tmp_path / "eu", 1, OWN_TLS) as first,
        Cluster(tmp_path / "us", 1, OWN_TLS) as second,
    ):
        eu = first.nodes[0]
        us = second.nodes[0]
        join = partial(prismctl, eu.api, "region", "join", "us", us.api, "--here=eu")
        assert "another cluster than the token" in join(f"--token={eu.token}", status=1).stderr
        join(f"--token={us.token}")
        async with joined(us, tmp_path / "worker", *us.agent_flags) as agent:
            assert reasons(eu, files_of(agent), rules.AGENTS) == {"PERMISSION_DENIED"}
            prismctl(eu.api, "create", "us/web")
            # The other region answers that it has none. Otherwise the message would go on.
            missing = prismctl(eu.api, "snapshot", "info", "none", status=1)
            assert missing.stderr.endswith("snapshot ls`\n")
        assert "us/web" in prismctl(eu.api, "ls", "--all-regions").stdout
        prismctl(us.api, "ls", "--region=eu")

        # A token of one region works at the other, when the client knows that one's authority.
        home = {"XDG_CONFIG_HOME": str(tmp_path)}
        home["text"] = eu.token
        refused = prismctl(us.api, "--request-timeout=3s", "login", status=1, **home)
        assert "another cluster" in refused.stderr
        prismctl(us.api, "login", f"--fingerprint={us.token[-32:]}", **home)
        assert prismctl(us.api, "ls", "-o", "name", **home).stdout == "web\n"


def test_a_running_client_learns_of_new_members_and_a_removed_one_loses_its_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    for module in ("members", "aio.routing"):
        monkeypatch.setattr(f"prism_client.{module}.ASK_INTERVAL_S", 0.2)
    with Cluster(tmp_path, 1, OWN_TLS) as made:
        (first,) = made.nodes
        token = first.call("CreateToken", name="sdk", role="ROLE_USER").secret
        with Prism(first.api, token=token) as prism:
            assert list(prism.sandboxes()) == []
            second = ControlNode(tmp_path / "n2", "n2", [f"--join={first.raft}", OWN_TLS])
            made.nodes.append(second.start())
            second.wait_ready()
            remembered = partial((tmp_path / "prism/members").glob, "?" * 32)
            wait_for("it knows", lambda: any(second.api in e.read_text() for e in remembered()))
            # An attempt whose answer was lost may have removed it.
            remove = partial(second.reason, "DeleteControlNode", control_node="n1")
            wait_for("the removal", lambda: remove() in ("", "NOT_FOUND"))
            first.kill()
            assert list(prism.sandboxes()) == []
        wait_for("the end of its token", lambda: second.reason("GetCaller", bearer(first.token)))


def test_the_operator_keeps_the_token_until_it_is_revoked(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, OWN_TLS) as made:
        (node,) = made.nodes
        token = node.token
        node.stop()
        assert node.start().wait_ready()
        assert node.token == token
        prismctl(node.api, "token", "revoke", "root@n1")
        node.stop()
        node.start().wait_ready()
        assert node.reason("GetCaller", bearer(token)) == "UNAUTHENTICATED"
        assert prismctl(node.api, "whoami", "-o", "name").stdout == "root@n1\n"


async def test_the_authority_of_the_cluster_is_replaced_as_documented(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, OWN_TLS) as made:
        (node,) = made.nodes
        flag = f"--join-token-file={node.data / 'agent.token'}"
        async with joined(node, tmp_path / "beside", flag):
            old = node.token
            invitation = node.call("CreateJoinToken").secret
            node.stop()
            Machine(node, {}).follow("Replace the authority that the cluster has made")
            node.start().wait_ready()
            wait_for("the agent follows", lambda: not node.reason("GetHealth", node="beside"))
            refused = prismctl(node.api, "--request-timeout=3s", "ls", status=1, PRISM_TOKEN=old)
            assert "another cluster" in refused.stderr
        # A thief can ignore the fingerprint.
        assert node.reason("GetCaller", bearer(old)) == "UNAUTHENTICATED"
        assert node.reason("JoinAgent", None, token=invitation, name="thief") == "UNAUTHENTICATED"


def test_a_control_node_renews_its_own_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls, "_identity", None)
    with monkeypatch.context() as patch:
        short = certificates.Validity(timedelta(days=29), certificates.CLOCK_SKEW)
        patch.setattr("prism_control.node.own_authority.DEFAULT_VALIDITY", short)
        own = OwnAuthority(tmp_path, ["node1"])
        before = tls.fingerprint()
    own.renew_if_due()
    assert tls.expire_time_s() == pytest.approx(time.time() + 90 * 86400, abs=600)
    assert tls.fingerprint() == before


@needs.agent_rights
def test_without_tls_other_users_of_the_machine_get_nothing(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, CLOSED, start=False) as made:
        node = made.nodes[0].start()
        node.wait_readyz(503, "found 1 of 3")
        assert node.reason("CreateToken", None, name="x", role="ROLE_OPERATOR") == "NO_LEADER"
        made.nodes[1].start()
        made.nodes[2].start()
        made.wait_ready()
        os.seteuid(NOBODY)
        try:
            allowed = []
            for port in (node.api, node.raft):
                with grpc.insecure_channel(port, _OPTIONS[:1]) as channel:
                    errors = {m.path: call(channel, m, _FORWARDED) for m in methods(channel)}
                allowed += [
                    path
                    for path, error in errors.items()
                    if not error or error.reason not in ("UNAUTHENTICATED", "PERMISSION_DENIED")
                ]
        finally:
            os.seteuid(0)
        assert all("LoginService" in path for path in allowed), allowed
        # Without a leader, an operator can still see which members are missing.
        node.call("ListSandboxes")  # now it has applied its own token
        made.nodes[1].kill()
        made.nodes[2].kill()
        wait_for("no leader", lambda: node.reason("ListSandboxes") == "NO_LEADER")
        assert len(node.call("ListControlNodes").control_nodes) == 3
        assert node.reason("ListControlNodes", None) == "UNAUTHENTICATED"


def test_a_gateway_that_gets_no_request_remembers_the_members(
    control: ControlNode, tmp_path: Path
) -> None:
    variables = {"PRISM_TOKEN": control.token, "XDG_CONFIG_HOME": str(tmp_path)}
    arguments = ["-m", "prism_gateway.main", "--listen=127.0.0.1:0", f"--api={control.api}"]
    with (tmp_path / "log").open("wb") as log:
        gateway = forks.start("prism-gateway", arguments, environment() | variables, log)
    try:
        file = wait_for("the file", lambda: next(tmp_path.glob(f"prism/members/{'?' * 32}"), None))
        assert file.read_text().split() == [control.api]
    finally:
        gateway.terminate()
        gateway.wait()
