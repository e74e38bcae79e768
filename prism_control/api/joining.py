"""JoinService: join tokens, and the first certificates of agents (docs/adr/0122)."""

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import Final

from cachetools import LRUCache
from google.protobuf import empty_pb2
from prism.cluster.v1 import join_pb2 as pb
from prism.cluster.v1 import join_pb2_grpc

from prism_contract.errors import UnauthenticatedError, WrongStateError
from prism_contract.names import generate_id, validate_name
from prism_contract.rpc import tls
from prism_contract.rpc.trust import UntrustedError, fetch_certificates, fingerprint_of
from prism_contract.tokens import with_fingerprint
from prism_control.calls.context import ApiContext, commit
from prism_control.calls.forward import Context
from prism_control.calls.once import once, serve_once
from prism_control.calls.validation import parse_duration_ms
from prism_control.encoding.rows import timestamp
from prism_control.scaling.authority import NodeAuthority, admission_of
from prism_control.state.joining import (
    JOIN_TOKENS_MAX,
    Admission,
    AdmitAgent,
    JoinToken,
    PutJoinToken,
    RemoveJoinTokens,
)
from prism_control.state.tokens import MACHINE_PREFIX, OPERATOR, PutToken, TokenRow
from prism_daemon_base import caller, tokens

#: How long a join token is valid if the request has no `ttl`.
_TTL_DEFAULT_S: Final = 3600.0
#: A join token for more than a year is refused.
_TTL_S_MAX: Final = 366 * 86_400.0
#: How long `prismctl control-node add` waits until the new control node has the certificate
#: authority.
_AUTHORITY_TIMEOUT_S: Final = 10.0
#: Approximate size in the log of a command for a join token or an admission.
_COMMAND_BYTES: Final = 200


class JoinServicer(join_pb2_grpc.JoinServiceServicer):
    """Implements JoinService on a control node.

    Args:
        api: The replicated state and the leader.
        authority: Signs certificates of agents; None means that this control node cannot.
        confirm: Returns when the state has all writes that were acknowledged before.
            Unauthenticated clients can trigger it, so concurrent callers must share one request to
            the leader.
        cluster_id: Returns the id of this cluster.
    """

    def __init__(
        self,
        api: ApiContext,
        authority: NodeAuthority | None,
        confirm: Callable[[], Awaitable[object]],
        cluster_id: Callable[[], str],
    ) -> None:
        self._api = api
        self._authority = authority
        self._confirm = confirm
        self._cluster_id = cluster_id
        #: By digest: the monotonic time at which this member has created a join token.
        self._created_s: LRUCache[bytes, float] = LRUCache(JOIN_TOKENS_MAX)

    async def CreateJoinToken(
        self, request: pb.CreateJoinTokenRequest, context: Context
    ) -> pb.CreateJoinTokenResponse:
        """Create a join token."""
        ttl = request.ttl if request.HasField("ttl") else None
        ttl_ms = parse_duration_ms(ttl, "ttl", _TTL_DEFAULT_S, _TTL_S_MAX)
        if not tls.is_enabled():
            return pb.CreateJoinTokenResponse()

        async def create(
            request: pb.CreateJoinTokenRequest, left_s: float
        ) -> pb.CreateJoinTokenResponse:
            if not self._signer().is_own and request.for_control_nodes:
                raise WrongStateError(
                    "this cluster has an authority of your own: start the new control node with "
                    "--tls-cert, --tls-key and --tls-ca, and it needs no join token"
                )
            secret = tokens.create_token()
            expire_ms = _wall_ms() + ttl_ms
            token = JoinToken(
                tokens.digest(secret),
                request.for_control_nodes,
                expire_ms,
                authority=tls.fingerprint(),
            )
            self._created_s[token.digest] = time.monotonic()
            await commit(self._api, PutJoinToken(token, _wall_ms()), _COMMAND_BYTES)
            return pb.CreateJoinTokenResponse(
                secret=with_fingerprint(secret, tls.fingerprint()), expire_time=timestamp(expire_ms)
            )

        return await self._api.forwarder.call(request, context, create)

    async def RevokeJoinTokens(
        self, request: pb.RevokeJoinTokensRequest, context: Context
    ) -> empty_pb2.Empty:
        """Revoke the join tokens that operators have created before the call's first attempt."""

        async def revoke(request: pb.RevokeJoinTokensRequest, left_s: float) -> empty_pb2.Empty:
            rows = self._api.machine().joining.tokens.values()
            newer = {
                digest
                for digest, create_s in self._created_s.items()
                if caller.is_after_first_attempt(create_s)
            }
            digests = tuple(it.digest for it in rows if not it.member and it.digest not in newer)
            await commit(
                self._api, once(self._api, request, RemoveJoinTokens(digests)), 40 * len(digests)
            )
            return empty_pb2.Empty()

        return await serve_once(self._api, request, context, revoke, empty_pb2.Empty)

    async def JoinAgent(
        self, request: pb.JoinAgentRequest, context: Context
    ) -> pb.JoinAgentResponse:
        """Give a name and a certificate to an agent that has a join token."""
        digest = await self._check_token(request.token)
        validate_name(request.name, "name")
        if request.cluster_id not in ("", self._cluster_id()):
            raise WrongStateError(
                f"the node belongs to another cluster than {self._cluster_id()}; to join this one, "
                "use a new --data-dir"
            )

        async def join(request: pb.JoinAgentRequest, left_s: float) -> pb.JoinAgentResponse:
            signer = self._signer()
            admission = admission_of(request.request)
            row = Admission(request.name, admission, digest, tls.fingerprint())
            await commit(self._api, AdmitAgent(row, _wall_ms()), _COMMAND_BYTES)
            return pb.JoinAgentResponse(
                certificate=signer.sign(request.request, [request.name], admission),
                authorities=signer.trusted,
            )

        return await self._api.forwarder.call(request, context, join)

    async def _check_token(self, token: str) -> bytes:
        """Return the digest of a valid join token for agents."""
        if tokens.is_token(token):
            await self._confirm()
            digest = tokens.digest(token)
            joining = self._api.machine().joining
            if joining.find(digest, tls.fingerprint(), time.time() * 1000, is_for_control=False):
                return digest
        raise UnauthenticatedError(
            "the token has expired, was revoked, or is not for agents: get another one with "
            "`prismctl invite agent`"
        )

    async def share_authority(self, raft_address: str) -> None:
        """Permit the control node at an address to fetch the authority, and wait until it has."""
        if self._authority is None or not self._authority.is_own:
            return
        expire_ms = _wall_ms() + int(_AUTHORITY_TIMEOUT_S * 1000)
        token = JoinToken(secrets.token_bytes(32), True, expire_ms, address=raft_address)
        await commit(self._api, PutJoinToken(token, _wall_ms()), _COMMAND_BYTES)
        try:
            async with asyncio.timeout(_AUTHORITY_TIMEOUT_S):
                await _wait_for_authority(raft_address)
        except TimeoutError:
            raise WrongStateError(
                f"raft_address: the control node at {raft_address} has not asked for the "
                "certificate authority: its --join must name a control node that it can reach"
            ) from None
        finally:
            await commit(self._api, RemoveJoinTokens((token.digest,)), _COMMAND_BYTES)

    def _signer(self) -> NodeAuthority:
        if self._authority is None:
            raise WrongStateError(
                "this cluster has an authority of your own, and cannot sign certificates: issue "
                "one for the new machine yourself, or start the control nodes with --tls-ca-key"
            )
        return self._authority

    async def SetMachineTokens(
        self, request: pb.SetMachineTokensRequest, context: Context
    ) -> empty_pb2.Empty:
        """Store the tokens that a control node has made for its own machine."""
        validate_name(request.control_node, "control_node")

        async def store(request: pb.SetMachineTokensRequest, left_s: float) -> empty_pb2.Empty:
            await self._put_operator(MACHINE_PREFIX + request.control_node, request.operator_digest)
            # The token that the operator has configured is the same on all control nodes. No user
            # can choose this name.
            await self._put_operator("@given", request.given_digest)
            if request.agent_digest:
                token = JoinToken(
                    request.agent_digest, member=request.control_node, authority=tls.fingerprint()
                )
                await commit(self._api, PutJoinToken(token, _wall_ms()), _COMMAND_BYTES)
            return empty_pb2.Empty()

        return await self._api.forwarder.call(request, context, store)

    async def _put_operator(self, name: str, digest: bytes) -> None:
        """Add an operator's token, or replace the secret of the one with this name."""
        table = self._api.machine().tokens
        if digest and digest not in table.by_digest:
            known = (row.id for row in table.rows.values() if row.name == name)
            row = TokenRow(next(known, generate_id("tk")), name, OPERATOR, "", digest)
            await commit(self._api, PutToken(row), _COMMAND_BYTES)


async def _wait_for_authority(address: str) -> None:
    """Return when the control node at an address has this cluster's authority."""
    try:
        while fingerprint_of((await fetch_certificates(address)).authority) != tls.fingerprint():  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    except (OSError, UntrustedError) as error:
        raise WrongStateError(
            f"raft_address: no control node answers at {address} ({error}); start it first: "
            "prismd --join=… --name=…"
        ) from None


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000
