"""A whole cluster by mutual TLS: members, an agent, and prismctl."""

import shutil
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from prism_client import Prism
from prism_common.errors import StartupError
from prism_common.rpc import tls
from prism_common.rpc.tls import PeerRole
from tests import certificates
from tests.integration import harness
from tests.integration.agent.process import AgentProcess
from tests.integration.control.tokens import Method, call
from tests.runbooks import commands, run


def _prismctl(
    api: str, made: Path, *arguments: str, name: str = "client", **variables: str
) -> subprocess.CompletedProcess[str]:
    given = certificates.files(made, name)
    return harness.run_prismctl(
        *arguments, PRISM_API=api, PRISM_TLS_CERT=given.certificate, PRISM_TLS_KEY=given.key,
        PRISM_TLS_CA=given.authorities, **variables,
    )  # fmt: skip


@pytest.fixture(autouse=True)
def _own_identity(monkeypatch: pytest.MonkeyPatch) -> None:
    """Forget after each test which certificate this process uses."""
    monkeypatch.setattr(tls, "_identity", None)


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
    """The commands are those in docs/operations.md."""
    old, new, live = (tmp_path / name for name in ("certificates", "new-certificates", "live"))
    names = ("control", "agent-test-node", "client")
    certificates.make(old, "control", "agent/test-node", "client", days=100)
    shutil.copytree(old, live)
    tls.set_identity(PeerRole.CLIENT, certificates.files(live, "client"))
    for flag in certificates.flags(live, "client"):
        variable, _, value = flag.removeprefix("--").partition("=")
        monkeypatch.setenv(f"PRISM_{variable.upper().replace('-', '_')}", value)
    steps = [line.replace("worker1", "test-node") for line in commands("Replace the authority")]
    run(steps[:2], tmp_path)
    both = (tmp_path / "both.pem").read_bytes()

    def is_accepted(address: str, directory: Path) -> bool:
        """Return whether a process with a certificate from this directory can connect."""
        key, certificate = (directory / name for name in ("client-key.pem", "client.pem"))
        credentials = grpc.ssl_channel_credentials(both, key.read_bytes(), certificate.read_bytes())
        own = (("grpc.use_local_subchannel_pool", 1), tls.target_name_option(PeerRole.CONTROL))
        with grpc.secure_channel(address, credentials, own) as channel:
            try:
                request = health_pb2.HealthCheckRequest()
                health_pb2_grpc.HealthStub(channel).Check(request, timeout=harness.WAIT_S)
            except grpc.RpcError as error:
                assert error.code() is grpc.StatusCode.UNAVAILABLE  # noqa: PT017
                return False
            return True

    with harness.cluster(tmp_path, 3, *certificates.flags(live, "control")) as cluster:
        control = ",".join(node.api for node in cluster.nodes)
        agent = AgentProcess(
            tmp_path / "agent", control, "--runtime=fake",
            *certificates.flags(live, "agent-test-node"),
        )  # fmt: skip
        try:
            await agent.start()
            with ThreadPoolExecutor() as pool, ExitStack() as stack:
                rounds, stop = [], threading.Event()
                client = pool.submit(_use, control, rounds, stop)
                stack.callback(stop.set)
                (live / "ca.pem").write_bytes(both)
                run(steps[2:], tmp_path)
                for port in [port for node in cluster.nodes for port in (node.api, node.raft)]:
                    harness.wait_for("it trusts both", partial(is_accepted, port, new))
                for file in [f"{name}{end}.pem" for name in names for end in ("-key", "")]:
                    shutil.copy(new / file, live)
                for node in cluster.nodes:
                    harness.wait_for(
                        "it uses the new certificate",
                        lambda node=node: node.metric("prism_tls_certificate_expiry_seconds") > 1e7,
                    )
                shutil.copy(new / "ca.pem", live)
                for node in cluster.nodes:
                    harness.wait_for(
                        "it refuses the old ones", lambda node=node: not is_accepted(node.api, old)
                    )
                rounds.clear()
                harness.wait_for("the client goes on", lambda: len(rounds) > 3 or client.done())
            client.result()

            # Everybody else must connect again, and has not been restarted.
            leader = cluster.leader()
            leader.kill()
            cluster.leader()
            leader.start().wait_ready()
            created = _prismctl(leader.api, live, "sandbox", "create", "--wait")
            assert created.returncode == 0, created.stderr
            assert leader.call("GetHealth", node="test-node").checks  # it calls the agent
        finally:
            await agent.end()


def test_certificates_of_clients_agents_and_guests_allow_different_things(tmp_path: Path) -> None:
    made = tmp_path / "certificates"
    certificates.make(made)
    with harness.cluster(tmp_path, 1, *certificates.flags(made, "control")) as cluster:
        (node,) = cluster.nodes
        context = tmp_path / "prism" / "context.toml"
        context.parent.mkdir()
        given = certificates.files(made, "client")
        context.write_text(
            f'api = "{node.api}"\ntls-cert = "{given.certificate}"\ntls-key = "{given.key}"\n'
            f'tls-ca = "{given.authorities}"\n'
        )
        info = harness.run_prismctl("info", XDG_CONFIG_HOME=str(tmp_path))
        assert info.returncode == 0, info.stderr
        assert "Leader:" in info.stdout
        # The Raft port refuses a client's certificate.
        tls.set_identity(PeerRole.CLIENT, given)
        with harness.open_blocking_channel(node.raft, ()) as channel:
            discover = Method("/prism.raft.v1.RaftService/Discover", "unary_unary")
            assert call(channel, discover).reason == "PERMISSION_DENIED"
        # An agent gets the credentials for registries in its own session, and may not change them.
        tls.set_identity(PeerRole.AGENT, certificates.files(made, "agent"))
        for method in ("Login", "Logout", "ListLogins"):
            assert node.reason(method) == "PERMISSION_DENIED"
        _check_guest(node.api, made)


def _check_guest(api: str, made: Path) -> None:
    """Check that the certificate of a guest is worth nothing without a token."""
    certificates.make(made, "guest")
    secret = _prismctl(api, made, "token", "create", "eyes", "--role", "operator", "-o", "name")
    viewer = _prismctl(api, made, "token", "create", "v", "--role", "viewer", "-o", "name").stdout
    assert secret.returncode == 0, secret.stderr
    assert _prismctl(api, made, "sandbox", "ls").returncode == 0  # a client's certificate
    guest = {"PRISM_TOKEN": viewer.strip()}
    assert _prismctl(api, made, "sandbox", "ls", name="guest", **guest).returncode == 0
    refused = _prismctl(api, made, "sandbox", "create", name="guest", **guest)
    assert "needs the role user" in refused.stderr
    unknown = {"PRISM_TOKEN": "prism_unknown"}
    refused = _prismctl(api, made, "sandbox", "ls", name="guest", **unknown)
    assert "the token is incomplete" in refused.stderr


def test_a_node_group_gets_certificates_and_renews_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made, nodes = tmp_path / "certificates", tmp_path / "nodes"
    certificates.make(made)
    tls.set_identity(PeerRole.CLIENT, certificates.files(made, "client"))
    key = f"--tls-ca-key={made / 'ca-key.pem'}"
    monkeypatch.setenv("LOCAL_NODES_DIRECTORY", str(nodes))
    with harness.cluster(tmp_path, 1, *certificates.flags(made, "control"), key) as cluster:
        ctl = partial(_prismctl, cluster.nodes[0].api, made)
        options = ("--option=runtime=fake", "--idle=1s")
        created = ctl("group", "create", "cpu", "--provider=local", "--max=1", *options)
        assert created.returncode == 0, created.stderr
        assert ctl("create", "one").returncode == 0
        (directory,) = nodes.iterdir()

        def is_renewed() -> bool:
            files = tls.CertificateFiles(
                *(str(directory / f"{kind}.pem") for kind in ("cert", "key", "ca"))
            )
            try:
                return tls.Identity(PeerRole.AGENT, files).current().expire_time_s > in_a_month_s
            except StartupError:  # only one of the files is new
                return False

        in_a_month_s = time.time() + 30 * 86400
        harness.wait_for("a longer certificate", is_renewed)
        assert ctl("rm", "one").returncode == 0
        harness.wait_for("the end of the node", lambda: not list(nodes.iterdir()))


def test_regions_trust_each_other_by_their_authorities(tmp_path: Path) -> None:
    made = {name: tmp_path / name for name in ("east", "west")}
    for directory in made.values():
        certificates.make(directory)
    both = "".join((directory / "ca.pem").read_text() for directory in made.values())
    for directory in made.values():
        (directory / "ca.pem").write_text(both)
    tls.set_identity(PeerRole.CLIENT, certificates.files(made["east"], "client"))
    east, west = (
        harness.cluster(tmp_path / f"{name}-data", 1, *certificates.flags(directory, "control"))
        for name, directory in made.items()
    )
    with east as first, west as second:
        ctl = partial(_prismctl, first.nodes[0].api, made["east"])
        joined = ctl("region", "join", "west", second.nodes[0].api, "--here", "east")
        assert joined.returncode == 0, joined.stderr
        created = ctl("create", "west/web", "--no-wait")
        assert created.returncode == 0, created.stderr
        assert "west/web" in ctl("ls", "--all-regions").stdout
        # The other region answers that it has none. Otherwise the message would go on.
        assert ctl("snapshot", "info", "none").stderr.endswith("see `prismctl snapshot ls`\n")
        # The other one also calls this one.
        listed = _prismctl(
            second.nodes[0].api, made["west"], "ls", "--region", "east", "-o", "name"
        )
        assert (listed.returncode, listed.stdout) == (0, ""), listed.stderr
