"""Mutual TLS: permissions by certificate, and errors in the settings at startup."""

import errno
import shutil
import time
from collections.abc import AsyncIterator
from dataclasses import asdict, replace
from pathlib import Path

import grpc
import grpc.aio
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from prism.cluster.v1 import cluster_pb2, cluster_pb2_grpc
from prometheus_client import CollectorRegistry

from prism_contract.addresses import Address
from prism_contract.errors import InvalidArgumentError, StartupError
from prism_contract.rpc import channels, tls, trust
from prism_contract.rpc.status import from_rpc_error
from prism_contract.rpc.tls import PeerRole
from prism_daemon_base import caller, listening
from prism_daemon_base.grpc_server.call_guard import CallMetrics
from prism_daemon_base.grpc_server.server import RpcServer
from tests.rigs import certificates
from tests.rigs.rpc_servers import add_functions, serving

_OWN_POOL = ("grpc.use_local_subchannel_pool", 1)


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certificates")
    certificates.make(directory)
    return directory


@pytest.fixture(autouse=True)
def _own_identity(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reset the identity of this process after each test."""
    monkeypatch.setattr(tls, "_identity", None)


class _Servicer(cluster_pb2_grpc.ClusterServiceServicer):
    async def GetCluster(self, request: object, context: object) -> cluster_pb2.Cluster:
        return cluster_pb2.Cluster(id=caller.client.get())

    async def Backup(
        self, request: object, context: object
    ) -> AsyncIterator[cluster_pb2.BackupResponse]:
        yield cluster_pb2.BackupResponse(data=b"x")


@pytest.fixture
async def address(made: Path) -> AsyncIterator[str]:
    """Address of a control node's server with a service for daemons."""
    tls.set_identity(PeerRole.CONTROL, certificates.files(made, "control"))
    servicer = _Servicer()  # type: ignore[abstract]  # the others answer UNIMPLEMENTED
    add = cluster_pb2_grpc.add_ClusterServiceServicer_to_server
    async with serving(add, servicer, PeerRole.AGENT, PeerRole.CONTROL) as server:
        yield str(server.address)


async def _check_health(channel: grpc.aio.Channel) -> None:
    await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=30)


async def _failure(channel: grpc.aio.Channel) -> grpc.aio.AioRpcError:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await cluster_pb2_grpc.ClusterServiceStub(channel).GetCluster(
            cluster_pb2.GetClusterRequest(), timeout=30
        )
    return caught.value


async def test_only_a_control_node_can_say_for_whom_it_calls(made: Path, address: str) -> None:
    clients = []
    for role in (PeerRole.AGENT, PeerRole.CONTROL):
        tls.set_identity(role, certificates.files(made, role.value))
        async with channels.open_channel(address) as channel:
            stub = cluster_pb2_grpc.ClusterServiceStub(channel)
            metadata = ((caller.ORIGIN, "ipv4:10.0.0.1:5"),)
            answer = await stub.GetCluster(
                cluster_pb2.GetClusterRequest(), timeout=30, metadata=metadata
            )
            clients.append(answer.id)
    assert clients[0].startswith("ipv4:127.0.0.1:")
    assert clients[1] == "ipv4:10.0.0.1:5"


async def test_caller_without_a_certificate_is_no_daemon(address: str) -> None:
    authority = await trust.fetch_authority(address, tls.fingerprint())
    async with channels.open_without_client_certificate(address, authority) as channel:
        failure = await _failure(channel)
        assert failure.code() is grpc.StatusCode.PERMISSION_DENIED
        assert from_rpc_error(failure).reason == "PERMISSION_DENIED"
        assert "agent.prism or control.prism" in (failure.details() or "")
        backup = cluster_pb2_grpc.ClusterServiceStub(channel).Backup(
            cluster_pb2.BackupRequest(), timeout=30
        )
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await backup.read()
        assert caught.value.code() is grpc.StatusCode.PERMISSION_DENIED
        # Health checks are allowed without one.
        await _check_health(channel)


async def test_certificate_of_another_authority_proves_no_role_here(
    address: str, tmp_path: Path, made: Path
) -> None:
    async with grpc.aio.insecure_channel(address) as channel:
        assert (await _failure(channel)).code() is grpc.StatusCode.UNAVAILABLE
    expected = (tls.target_name_option(PeerRole.CONTROL),)
    authorities = (made / "ca.pem").read_bytes()
    certificates.make(tmp_path, "agent")
    other_ca = grpc.ssl_channel_credentials(
        authorities,
        (tmp_path / "agent-key.pem").read_bytes(),
        (tmp_path / "agent.pem").read_bytes(),
    )
    async with grpc.aio.secure_channel(address, other_ca, expected) as channel:
        assert (await _failure(channel)).code() is grpc.StatusCode.UNAVAILABLE
    # Also if it is the authority of another region.
    identity = tls.current_identity()
    assert identity is not None
    identity.trust_regions((tmp_path / "ca.pem").read_bytes())
    async with grpc.aio.secure_channel(address, other_ca, (*expected, _OWN_POOL)) as channel:
        assert (await _failure(channel)).code() is grpc.StatusCode.PERMISSION_DENIED


async def test_token_is_for_one_authority_only(address: str) -> None:
    with pytest.raises(trust.UntrustedError, match="another cluster"):
        await trust.fetch_authority(address, "0" * 32)


async def test_channel_refuses_a_server_with_another_role_or_of_another_node(
    tmp_path: Path,
) -> None:
    certificates.make(tmp_path, "control", "agent/worker")
    tls.set_identity(PeerRole.AGENT, certificates.files(tmp_path, "agent-worker"))
    async with serving(add_functions, {}) as server:
        tls.set_identity(PeerRole.CONTROL, certificates.files(tmp_path, "control"))
        for node in ("", "worker"):
            async with channels.open_channel(str(server.address), PeerRole.AGENT, node=node) as one:
                await _check_health(one)
        for role, node in ((PeerRole.AGENT, "other"), (PeerRole.CONTROL, "")):
            async with channels.open_channel(str(server.address), role, node=node) as one:
                assert "is not in peer certificate" in ((await _failure(one)).details() or "")


async def test_new_connections_use_the_current_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(tls, "_CHECK_INTERVAL_S", 0.0)
    old = tmp_path / "old"
    new = tmp_path / "new"
    live = tmp_path / "live"
    certificates.make(old)
    certificates.make(new)
    shutil.copytree(old, live)
    tls.set_identity(PeerRole.CONTROL, certificates.files(live, "control"))
    server = RpcServer(Address("127.0.0.1", 0), "--api", CallMetrics(CollectorRegistry()))
    address = str(server.bind())
    await server.start()
    tls.set_identity(PeerRole.AGENT, certificates.files(live, "agent"))
    pool = channels.ChannelPool()
    first = pool.get(address)

    await _check_health(first)
    # A key without its certificate is not used.
    shutil.copy(new / "agent-key.pem", live)
    assert pool.get(address) is first
    assert "the previous certificate remains in use: --tls-key" in caplog.text
    shutil.copytree(new, live, dirs_exist_ok=True)
    second = pool.get(address)
    assert second is not first
    await _check_health(second)
    await _check_health(first)  # its connection remains
    own = (_OWN_POOL, tls.target_name_option(PeerRole.CONTROL))
    before = tls.Identity(PeerRole.AGENT, certificates.files(old, "agent")).current()
    async with grpc.aio.secure_channel(
        address, before.channel_credentials(PeerRole.CONTROL), own
    ) as channel:
        assert (await _failure(channel)).code() is grpc.StatusCode.UNAVAILABLE
    await pool.close()
    await server.stop(0)


def test_warning_is_logged_before_the_certificate_expires(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert tls.expire_time_s() is None
    for days, warned in ((40, False), (9, True)):
        certificates.make(tmp_path, "agent", days=days)
        tls.set_identity(PeerRole.AGENT, certificates.files(tmp_path, "agent"))
        assert tls.expire_time_s() == pytest.approx(time.time() + days * 86_400, abs=60)
        listening.warn_if_expiring()
        assert ("--tls-cert: the certificate expires in 8 days" in caplog.text) is warned


def test_invalid_certificate_files_are_refused_at_startup(made: Path, tmp_path: Path) -> None:
    certificates.make(tmp_path, "agent")
    agent = certificates.files(made, "agent")
    other = certificates.files(tmp_path, "agent")
    padded = tmp_path / "padded.pem"
    padded.write_bytes(Path(agent.authorities).read_bytes().replace(b"\n", b" \n"))
    for changes, message in (
        (asdict(certificates.files(made, "control")), "cert: .* valid for agent.prism"),
        ({"certificate": other.certificate, "key": other.key}, "cert: .*signed by --tls-ca"),
        ({"key": other.key}, "key: .* is not the key"),
        ({"key": str(tmp_path / "missing")}, "key: .* cannot be read"),
        ({"authorities": agent.key}, "ca: .* holds no certificates"),
        ({"authorities": str(padded)}, "ca: .* holds no certificates"),
    ):
        with pytest.raises(StartupError, match=f"^--tls-{message}"):
            tls.set_identity(PeerRole.AGENT, replace(agent, **changes))
        assert not tls.is_enabled()
    with pytest.raises(InvalidArgumentError, match=r"^--tls-key is missing"):
        tls.certificate_files("a", "", "")


def test_new_files_are_read_again_after_a_temporary_error(
    made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(_: Path, __: str) -> bytes:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(tls, "_CHECK_INTERVAL_S", 0.0)
    shutil.copytree(made, tmp_path, dirs_exist_ok=True)
    identity = tls.Identity(PeerRole.AGENT, certificates.files(tmp_path, "agent"))
    old = identity.current()
    (tmp_path / "agent.pem").write_bytes(old.certificate + b"\n")
    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", fail)
        assert identity.current() is old
        assert identity.current() is old
    assert caplog.text.count("the previous certificate remains in use") == 1
    assert identity.current() is not old
