"""How a new control node gets the certificate authority of its cluster (docs/adr/0122).

Each new control node begins with an authority of its own. It asks the addresses in --join for their
authority, and proves in one of three ways that it may receive that authority:

- With a join token. The fingerprint in the token also authenticates the server.
- With the secret in --join-secret. The server proves that it has the secret too.
- By its address. The server connects to the addresses that it expects, and looks for the caller's
  certificate there. While the server has no cluster, it expects the addresses in its own --join.
  After that it expects only addresses from `prismctl control-node add`.

Among control nodes without a cluster, the authority with the smallest fingerprint wins.
"""

import asyncio
import hmac
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final

import grpc.aio
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from prism.cluster.v1 import join_pb2 as pb
from prism.cluster.v1 import join_pb2_grpc

from prism_contract.errors import (
    PermissionDeniedError,
    PrismError,
    StartupError,
    UnauthenticatedError,
)
from prism_contract.rpc import tls, trust
from prism_contract.rpc.channels import open_without_client_certificate
from prism_contract.rpc.status import from_rpc_error
from prism_contract.tokens import split_token
from prism_control.calls.forward import Context
from prism_control.node.own_authority import OwnAuthority
from prism_control.node.settings import NodeSettings
from prism_control.state.machine import Machine
from prism_daemon_base import certificates, tokens

logger = logging.getLogger(__name__)

#: Pause after an attempt that got no certificate of the cluster.
_RETRY_S: Final = 0.3
#: Time to fetch the certificates of one other control node.
_CONNECT_TIMEOUT_S: Final = 2.0
#: The server may have to connect to others, or to wait for a leader.
_CALL_TIMEOUT_S: Final = 5.0
#: Rate limit: unauthenticated callers can make a server connect to the expected addresses only once
#: in this time.
_PROBE_INTERVAL_S: Final = 0.2
_SIGNATURE: Final = ec.ECDSA(hashes.SHA256())


class AuthorityExchange(join_pb2_grpc.AuthorityServiceServicer):
    """Fetches the authority from other control nodes, and sends it to authorized callers.

    Args:
        own: The authority of this control node.
        settings: Contains the addresses of the other control nodes, and the join token or secret.
        has_cluster: Returns whether this control node belongs to a cluster.
        machine: Returns the replicated state.
        confirm: Returns when the state has all writes that were acknowledged before.

    Attributes:
        problem: Why this control node cannot get the authority from its peers. Empty if it has the
            authority, or if the peers do not answer.
    """

    def __init__(
        self,
        own: OwnAuthority,
        settings: NodeSettings,
        has_cluster: Callable[[], bool],
        machine: Callable[[], Machine],
        confirm: Callable[[], Awaitable[object]],
    ) -> None:
        self._own = own
        self._settings = settings
        self._has_cluster = has_cluster
        self._machine = machine
        self._confirm = confirm
        self.problem: str | None = None
        self._probe_lock = asyncio.Lock()
        #: The certificates at the expected addresses, and the monotonic time at which they were
        #: fetched.
        self._peer_certificates: list[bytes] = []
        self._probed_s = float("-inf")

    @property
    def _is_final(self) -> bool:
        return self._has_cluster() or self._own.is_final

    @property
    def _is_founder(self) -> bool:
        """Whether this control node is forming a new cluster, and can still change authority."""
        settings = self._settings
        return bool(settings.bootstrap_expect) and not settings.join_token and not self._is_final

    # ── Asking ───────────────────────────────────────────────────────────────────────────────

    async def run(self, own_address: str) -> None:
        """Ask the others, until this control node has the authority of a cluster.

        Args:
            own_address: The Raft address of this control node, for messages to operators.

        Raises:
            StartupError: The cluster refuses the join token.
        """
        while not self._is_final:
            problems = await asyncio.gather(*map(self._ask, self._settings.join))
            problem = next(filter(None, problems), "").replace("{address}", own_address)
            if problem and problem != self.problem and not self._is_final:
                logger.warning("no certificate of the cluster yet: %s", problem)
            self.problem = problem
            await asyncio.sleep(_RETRY_S)
        self.problem = None

    async def _ask(self, address: str) -> str | None:
        """Adopt another control node's authority if it takes precedence.

        Return the problem, if any.
        """
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                authority = (await trust.fetch_certificates(address)).authority
        except OSError:
            return None
        except trust.UntrustedError as error:
            return f"{error.message}: use --insecure on all control nodes, or on none"
        theirs = trust.fingerprint_of(authority)
        mine = tls.fingerprint()
        if theirs == mine:
            return None
        if split_token(self._settings.join_token)[1] not in ("", theirs):
            return f"{address} does not belong to the cluster of --join-token"
        try:
            async with open_without_client_certificate(
                address, trust.Authorities(authority)
            ) as channel:
                answer = await join_pb2_grpc.AuthorityServiceStub(channel).GetAuthority(
                    self._request(theirs, mine), timeout=_CALL_TIMEOUT_S
                )
        except grpc.aio.AioRpcError as error:
            return self._explain(address, from_rpc_error(error))
        if not answer.authority:
            return None
        # With a join token, its fingerprint has authenticated the server, which sends no MAC.
        uses_secret = self._settings.join_secret and not self._settings.join_token
        if uses_secret and not hmac.compare_digest(
            answer.secret_mac, self._mac("answer", theirs, mine)
        ):
            return f"{address} does not have the same --join-secret"
        # Another answer may have come meanwhile.
        is_better = answer.is_final or (self._is_founder and theirs < tls.fingerprint())
        if is_better and not self._is_final:
            try:
                self._own.adopt(answer.authority, is_final=answer.is_final)
            except (OSError, ValueError, TypeError) as error:
                return f"the authority of {address} cannot be used: {error}"
            logger.info("took the certificate authority %s from %s", theirs, address)
        return None

    def _request(self, theirs: str, mine: str) -> pb.GetAuthorityRequest:
        request = pb.GetAuthorityRequest(fingerprint=mine)
        if self._settings.join_token:
            request.token = self._settings.join_token
        elif self._settings.join_secret:
            request.secret_mac = self._mac("request", theirs, mine)
        elif own := tls.current_certificate():
            key = certificates.read_pair(own.key, own.certificate).key
            request.signature = key.sign(_message("request", theirs, mine), _SIGNATURE)
        return request

    def _explain(self, address: str, error: PrismError) -> str | None:
        if error.reason == UnauthenticatedError.reason and self._settings.join_token:
            raise StartupError(f"--join-token: {error.message}")
        if error.reason == "UNIMPLEMENTED":
            return (
                f"{address} is not a Raft port, which is usually 4200; or it has its certificate "
                "from --tls-cert, and then this control node needs that flag too"
            )
        return None if error.reason == "UNAVAILABLE" else f"{address}: {error.message}"

    def _mac(self, kind: str, server: str, caller: str) -> bytes:
        secret = self._settings.join_secret.encode()
        return hmac.digest(secret, _message(kind, server, caller), "sha256")

    # ── Answering ────────────────────────────────────────────────────────────────────────────

    async def GetAuthority(  # noqa: N802
        self, request: pb.GetAuthorityRequest, context: Context
    ) -> pb.GetAuthorityResponse:
        """Return the authority to a control node that proves that it is authorized."""
        mine = tls.fingerprint()
        theirs = request.fingerprint
        answer = pb.GetAuthorityResponse()
        was_founder = self._is_founder
        if not was_founder and not self._has_cluster():
            # This node is waiting to join, so it has no cluster authority to send.
            return answer
        match request.WhichOneof("proof"):
            case "token":
                await self._check_token(request.token)
            case "secret_mac":
                expected = self._mac("request", mine, theirs)
                if not (
                    self._settings.join_secret and hmac.compare_digest(request.secret_mac, expected)
                ):
                    raise UnauthenticatedError("it does not have the same --join-secret")
                answer.secret_mac = self._mac("answer", mine, theirs)
            case _:
                await self._check_address(request.signature, _message("request", mine, theirs))
        # The proof holds only for the authority and the rules with which the call has begun.
        if (tls.fingerprint(), self._is_founder) != (mine, was_founder):
            return answer
        answer.is_final = self._has_cluster()
        if answer.is_final or mine < theirs:
            answer.authority = self._own.export()
            logger.info("gave the certificate authority to %s", context.peer())
        return answer

    async def _check_token(self, token: str) -> None:
        if self._has_cluster() and tokens.is_token(token):
            await self._confirm()
            joining = self._machine().joining
            now_ms = time.time() * 1000
            if joining.find(tokens.digest(token), tls.fingerprint(), now_ms, is_for_control=True):
                return
        raise UnauthenticatedError(
            "the token has expired, was revoked, or is not for control nodes: get another one with "
            "`prismctl invite control-node`"
        )

    async def _check_address(self, signature: bytes, message: bytes) -> None:
        async with self._probe_lock:
            if time.monotonic() - self._probed_s > _PROBE_INTERVAL_S:
                self._peer_certificates = await asyncio.gather(
                    *map(_certificate_at, self._expected_addresses())
                )
                self._probed_s = time.monotonic()
        if any(_has_signed(each, signature, message) for each in self._peer_certificates):
            return
        if self._has_cluster():
            raise PermissionDeniedError(
                "its cluster does not expect this control node: on the machine of another one, run "
                "`prismctl control-node add {address}`; or add the PRISM_JOIN_TOKEN that "
                "`prismctl invite control-node` prints; if it has lost its data, run "
                "`prismctl control-node rm` first"
            )
        if self._settings.join_secret:
            raise PermissionDeniedError("it has --join-secret, so this one needs the same")
        raise PermissionDeniedError(
            "it does not reach this control node at an address in its --join"
        )

    def _expected_addresses(self) -> list[str]:
        """Return the Raft addresses of the control nodes that need no other proof."""
        if not self._has_cluster():
            return [] if self._settings.join_secret else list(self._settings.join)
        now_ms = time.time() * 1000
        rows = self._machine().joining.tokens.values()
        return [each.address for each in rows if each.address and not each.is_expired(now_ms)]


def _message(kind: str, server: str, caller: str) -> bytes:
    """Return the message to sign. It names the server's authority, to prevent replays."""
    return f"prism authority {kind} {server} {caller}".encode()


async def _certificate_at(address: str) -> bytes:
    try:
        async with asyncio.timeout(_CONNECT_TIMEOUT_S):
            return (await trust.fetch_certificates(address)).certificate
    except (OSError, PrismError):
        return b""


def _has_signed(certificate: bytes, signature: bytes, message: bytes) -> bool:
    try:
        key = x509.load_der_x509_certificate(certificate).public_key()
        if not isinstance(key, ec.EllipticCurvePublicKey):
            return False
        key.verify(signature, message, _SIGNATURE)
    except (ValueError, InvalidSignature):
        return False
    return True
