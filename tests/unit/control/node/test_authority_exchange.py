"""To whom a control node gives the key of its authority, and whose authority it takes."""

import asyncio
import contextlib
import hmac
import time
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from prism.cluster.v1 import join_pb2 as pb
from prism.cluster.v1 import join_pb2_grpc

from prism_contract.errors import PermissionDeniedError, UnauthenticatedError
from prism_contract.rpc import tls, trust
from prism_contract.tokens import with_fingerprint
from prism_control.node import authority_exchange
from prism_control.node.authority_exchange import AuthorityExchange
from prism_control.state.joining import JoinToken, PutJoinToken
from prism_daemon_base import certificates, tokens
from tests.rigs.state_builders import Driver
from tests.rigs.waiting import until

#: The fingerprint of this control node.
MINE = "1" * 32
#: The fingerprint of the other control node.
THEIRS = "2" * 32
SECRET = "twenty random characters"
PEER = "peer:4200"
#: The key and the certificate of the control node at `PEER`.
AT_PEER = certificates.create_cluster_authority(1)


class Node(Driver):
    """A control node with `PEER` in its --join."""

    def __init__(self, *, has_cluster: bool, secret: str = "", token: str = "") -> None:
        super().__init__()
        self.own = Mock(is_final=False, export=lambda: b"key")
        settings: Any = SimpleNamespace(
            bootstrap_expect=3, join=(PEER,), join_secret=secret, join_token=token
        )
        self.contact = AuthorityExchange(
            self.own, settings, lambda: has_cluster, lambda: self.machine, AsyncMock()
        )

    async def gives_key(self, **proof: Any) -> bool:
        request = pb.GetAuthorityRequest(fingerprint=THEIRS, **proof)
        with contextlib.suppress(UnauthenticatedError, PermissionDeniedError):
            return (await self.contact.GetAuthority(request, Mock())).authority == b"key"
        return False


@pytest.fixture(autouse=True)
def _network(monkeypatch: pytest.MonkeyPatch) -> None:
    shown = trust.ServerCertificates(
        THEIRS.encode(), AT_PEER.certificate.public_bytes(Encoding.DER)
    )
    monkeypatch.setattr(tls, "fingerprint", lambda: MINE)
    monkeypatch.setattr(trust, "fingerprint_of", bytes.decode)
    monkeypatch.setattr(trust, "fetch_certificates", AsyncMock(return_value=shown))
    monkeypatch.setattr(
        authority_exchange, "open_without_client_certificate", lambda *_: contextlib.nullcontext()
    )


def mac(secret: str, kind: str, server: str, caller: str) -> bytes:
    message = f"prism authority {kind} {server} {caller}"
    return hmac.digest(secret.encode(), message.encode(), "sha256")


def signature(key: Any) -> bytes:
    message = f"prism authority request {MINE} {THEIRS}"
    return bytes(key.sign(message.encode(), ec.ECDSA(hashes.SHA256())))


async def test_only_a_valid_token_for_control_nodes_gets_the_key() -> None:
    node = Node(has_cluster=True)
    valid, for_agents, expired, unknown = (tokens.create_token() for _ in range(4))
    node.run(
        PutJoinToken(JoinToken(tokens.digest(valid), True, authority=MINE)),
        PutJoinToken(JoinToken(tokens.digest(for_agents), authority=MINE)),
        PutJoinToken(JoinToken(tokens.digest(expired), True, node.now_ms + 1, authority=MINE)),
    )
    given = [await node.gives_key(token=each) for each in (valid, for_agents, expired, unknown)]
    assert given == [True, False, False, False]


async def test_only_the_same_secret_gets_the_key() -> None:
    node = Node(has_cluster=False, secret=SECRET)
    assert await node.gives_key(secret_mac=mac(SECRET, "request", MINE, THEIRS))
    assert not await node.gives_key(secret_mac=mac("another", "request", MINE, THEIRS))
    assert not await node.gives_key(signature=signature(AT_PEER.key)), "it has only the address"
    without = Node(has_cluster=True)
    assert not await without.gives_key(secret_mac=mac("", "request", MINE, THEIRS))


async def test_a_first_member_must_answer_at_an_address_in_join() -> None:
    node = Node(has_cluster=False)
    assert await node.gives_key(signature=signature(AT_PEER.key))
    assert not await node.gives_key(signature=signature(ec.generate_private_key(ec.SECP256R1())))
    assert not await node.gives_key()


@pytest.mark.parametrize("left_s", [None, -1, 600])
async def test_a_later_member_must_have_been_named_a_moment_ago(left_s: int | None) -> None:
    node = Node(has_cluster=True)
    if left_s is not None:
        node.run(PutJoinToken(JoinToken(b"d", True, int(time.time() + left_s) * 1000, "", PEER)))
    assert await node.gives_key(signature=signature(AT_PEER.key)) is (left_s == 600)


@pytest.mark.parametrize(
    ("flags", "is_trusted"),
    [
        ({"token": with_fingerprint(tokens.create_token(), THEIRS)}, True),
        ({"token": with_fingerprint(tokens.create_token(), "3" * 32)}, False),
        ({"secret": SECRET}, True),
        ({"secret": "another"}, False),
    ],
    ids=["token", "token of another cluster", "secret", "another secret"],
)
async def test_a_new_control_node_trusts_only_what_its_token_or_secret_names(
    monkeypatch: pytest.MonkeyPatch, flags: dict[str, str], is_trusted: bool
) -> None:
    answer = pb.GetAuthorityResponse(
        authority=b"their key", is_final=True, secret_mac=mac(SECRET, "answer", THEIRS, MINE)
    )
    stub = Mock(GetAuthority=AsyncMock(return_value=answer))
    monkeypatch.setattr(join_pb2_grpc, "AuthorityServiceStub", lambda _: stub)
    node = Node(has_cluster=False, **flags)
    async with asyncio.TaskGroup() as tasks:
        asking = tasks.create_task(node.contact.run("new:4200"))
        await until(AsyncMock(side_effect=lambda: node.own.adopt.called or node.contact.problem))
        asking.cancel()
    assert node.own.adopt.called is is_trusted


async def test_a_join_token_works_on_a_machine_that_has_a_join_secret_too(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # The answer to a token has no MAC.
    answer = pb.GetAuthorityResponse(authority=b"their key", is_final=True)
    stub = Mock(GetAuthority=AsyncMock(return_value=answer))
    monkeypatch.setattr(join_pb2_grpc, "AuthorityServiceStub", lambda _: stub)
    token = with_fingerprint(tokens.create_token(), THEIRS)
    node = Node(has_cluster=False, secret=SECRET, token=token)
    async with asyncio.TaskGroup() as tasks:
        asking = tasks.create_task(node.contact.run("new:4200"))
        await until(lambda: node.contact.problem is not None)
        asking.cancel()
    assert node.own.adopt.called


async def test_a_peer_that_waits_to_join_is_not_said_to_have_another_secret(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stub = Mock(GetAuthority=AsyncMock(return_value=pb.GetAuthorityResponse()))
    monkeypatch.setattr(join_pb2_grpc, "AuthorityServiceStub", lambda _: stub)
    node = Node(has_cluster=False, secret=SECRET)
    async with asyncio.TaskGroup() as tasks:
        asking = tasks.create_task(node.contact.run("new:4200"))
        await until(lambda: node.contact.problem is not None)
        asking.cancel()
    assert not node.contact.problem
