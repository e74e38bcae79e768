"""AccessService: creates, lists and revokes tokens.

A token's secret appears only in the response to the call that creates it. The replicated state
stores only its digest.
"""

import asyncio
import hashlib
import math
import secrets
import time
from collections.abc import Callable, Iterable
from typing import Any, Final

import grpc.aio
from cachetools import TTLCache
from google.protobuf import duration_pb2, empty_pb2
from prism.access.v1 import access_pb2 as pb
from prism.access.v1 import access_pb2_grpc

from prism_contract.errors import (
    AlreadyExistsError,
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
    UnauthenticatedError,
    WrongStateError,
)
from prism_contract.names import DEFAULT_PROJECT, validate_name
from prism_contract.rpc import tls
from prism_contract.rpc.channels import ChannelPool
from prism_contract.tokens import with_fingerprint
from prism_control.api.access.authority import Authority
from prism_control.calls import validation
from prism_control.calls.context import (
    ApiContext,
    check_project,
    commit,
    current_project,
    find_exact_sandbox,
    latest_machine,
    require_version,
)
from prism_control.calls.forward import Context, forwarded_metadata
from prism_control.calls.once import has_taken_effect, once, serve_once
from prism_control.calls.retried_removals import check_older_than_call, newer_than_call
from prism_control.encoding.rows import timestamp
from prism_control.state.commands import ONCE_VERSION, Command
from prism_control.state.machine import Machine
from prism_control.state.secrets import GENERATED_KEYS_VERSION, TICKET_KEY, PutSecret, SecretRow
from prism_control.state.specs import plain_name
from prism_control.state.tokens import (
    PROJECT_TOKENS_MAX,
    TOKENS_MAX,
    PutToken,
    RemoveToken,
    TokenRow,
)
from prism_daemon_base import caller, tickets, tokens
from prism_daemon_base.caller import Role
from prism_daemon_base.reply_cache import KEPT_S

_ROLES: Final = frozenset(map(int, Role))
#: How long ListTokens waits for the other control nodes.
_USE_TIMEOUT_S: Final = 1.0
#: 100 years. A longer lifetime could overflow a timestamp.
_TTL_S_MAX: Final = 100 * 365 * 86_400
#: Maximum number of tokens that an error message names.
_NAMED_MAX: Final = 5
#: Lifetime of a ticket for a port, if the request names none.
_TICKET_TTL_DEFAULT_S: Final = 3600
#: The longest lifetime that a request may ask for: 30 days.
_TICKET_TTL_MAX_S: Final = 30 * 86_400


class AccessServicer(access_pb2_grpc.AccessServiceServicer):
    """Implements AccessService on a control node.

    Args:
        api: The replicated state and the leader.
        authority: Knows when the tokens were used on this node.
        peers: Channels to control nodes.
        other_apis: Returns the API addresses of the other control nodes.
    """

    def __init__(
        self,
        api: ApiContext,
        authority: Authority,
        peers: ChannelPool,
        other_apis: Callable[[], Iterable[str]],
    ) -> None:
        self._api = api
        self._authority = authority
        self._peers = peers
        self._other_apis = other_apis
        #: The new tokens that wait for their commit, by id. They count for a project's limit.
        self._creating: dict[str, TokenRow] = {}
        #: For `_has_created`, by id: the digest of the secret of each token that this member has
        #: recently created. It is empty if a repeat may have replaced the secret.
        self._created: TTLCache[str, bytes] = TTLCache(TOKENS_MAX, KEPT_S)
        #: Held while the key for tickets is made, so that no call replaces the key of another.
        self._ticket_key_lock = asyncio.Lock()

    async def CreateToken(
        self, request: pb.CreateTokenRequest, context: Context
    ) -> pb.CreateTokenResponse:
        """Create a token."""
        validate_name(request.name, "name")
        if request.role not in _ROLES:
            raise InvalidArgumentError(
                "role: must be viewer, user, admin or operator", field="role"
            )
        if request.project:
            validate_name(request.project, "project")
        ttl_ms = _duration_ms(request.ttl) if request.HasField("ttl") else 0
        me = caller.identity.get()
        is_operator = request.role == pb.ROLE_OPERATOR
        if is_operator and request.project:
            raise InvalidArgumentError(
                "project: a token with the role operator is valid for all projects; leave the "
                "project out, or use the role admin",
                field="project",
            )
        project = "" if is_operator else request.project or me.project
        if project == DEFAULT_PROJECT:
            project = ""
        _check_may_manage(me, request.role, project)

        async def create(request: pb.CreateTokenRequest, left_s: float) -> pb.CreateTokenResponse:
            check_project(self._api.machine(), project)
            key = self._token_id(request)
            rotates = self._api.machine().command_version < ONCE_VERSION and self._has_created(key)
            if not (rotates or has_taken_effect(self._api, request)):
                self._check_new(request.name, project)
            project_id = self._api.machine().project_id(project)
            row, secret = new_token(key, request.name, request.role, project, project_id, ttl_ms)
            self._creating[key] = row
            if rotates:
                self._created[key] = b""
            try:
                # The first secret is stored nowhere, so a repeat replaces it.
                command = once(self._api, request, PutToken(row, rotate=rotates))
                response = await self._put(command, row, secret)
            finally:
                self._creating.pop(key, None)
            self._created[key] = row.digest
            return response

        request.request_id = validation.ensure_request_id(request.request_id)
        return await self._api.forwarder.call(request, context, create)

    def _token_id(self, request: pb.CreateTokenRequest) -> str:
        """Return the id of a new token. Each leader gets the same id for a repeated request."""
        me = caller.identity.get()
        scope = f"{self._api.region()} {me.token_id} {me.project} ".encode()
        digest = hashlib.sha256(scope + request.SerializeToString(deterministic=True))
        return f"tk-{digest.hexdigest()[:20]}"

    def _has_created(self, token_id: str) -> bool:
        """Return whether an earlier attempt has created a token, while the log records no requests.

        Raises:
            WrongStateError: It has, and another call has revoked or rotated the token since then.
        """
        machine = self._api.machine()
        row = machine.tokens.rows.get(token_id)
        digest = self._created.get(token_id)
        if digest is not None and (row is None or digest not in (row.digest, b"")):
            raise WrongStateError(
                f"this request has created the token {token_id}, which was then revoked or rotated"
            )
        return row is not None and row.create_ms > machine.now_ms - 1000 * KEPT_S

    async def RotateToken(
        self, request: pb.RotateTokenRequest, context: Context
    ) -> pb.CreateTokenResponse:
        """Replace the secret of a token."""
        validation.check_reference(request.token, "token")
        ttl_ms = _duration_ms(request.ttl) if request.HasField("ttl") else None

        async def rotate(request: pb.RotateTokenRequest, left_s: float) -> pb.CreateTokenResponse:
            row, region = self._find(request.token, prefers_own=True)
            if row.id not in self._api.machine().tokens.rows:
                text = f"token: it belongs to the region {region}: use --region {region}"
                raise WrongStateError(text, field="token")
            # With the new secret, the caller could act under the name of this person.
            if row.is_login:
                text = "token: it belongs to a login, so it cannot be rotated: revoke it instead"
                raise WrongStateError(text, field="token")
            valid_ms = ttl_ms
            if valid_ms is None:
                valid_ms = row.expire_ms - row.create_ms if row.expire_ms else 0
            fresh, secret = new_token(
                row.id, plain_name(row.name), row.role, row.project, row.project_id, valid_ms
            )
            return await self._put(PutToken(fresh, rotate=True), fresh, secret)

        return await self._api.forwarder.call(request, context, rotate)

    async def RevokeToken(
        self, request: pb.RevokeTokenRequest, context: Context
    ) -> empty_pb2.Empty:
        """Revoke a token, also one of another region."""
        validation.check_reference(request.token, "token")
        await latest_machine(self._api, context)
        # All attempts use the id: after the removal, the name can mean a token of another project.
        # For a client's retry that is too late, and the leader decides.
        if caller.retry_age_ms() is None:
            found, _ = self._find(request.token)
            request = pb.RevokeTokenRequest(token=found.id, request_id=request.request_id)

        async def revoke(request: pb.RevokeTokenRequest, left_s: float) -> empty_pb2.Empty:
            row, _ = self._find(request.token)
            if row.id != request.token:
                if row.project != current_project():
                    raise newer_than_call(f"token {row.name}")
                check_older_than_call(self._api, f"token {request.token}", row.create_ms)
            await commit(
                self._api, once(self._api, request, RemoveToken(row.id)), request.ByteSize()
            )
            return empty_pb2.Empty()

        return await serve_once(self._api, request, context, revoke, empty_pb2.Empty)

    async def EndLogin(self, request: pb.EndLoginRequest, context: Context) -> empty_pb2.Empty:
        """Remove the caller's token, if it comes from a login with the identity provider."""
        token_id = caller.identity.get().token_id

        async def end(request: pb.EndLoginRequest, left_s: float) -> empty_pb2.Empty:
            row = self._api.machine().tokens.find(token_id)
            if row is not None and row.is_login:
                await self._api.submit(RemoveToken(row.id), 50)
            return empty_pb2.Empty()

        return await self._api.forwarder.call(request, context, end)

    async def ListTokens(
        self, request: pb.ListTokensRequest, context: Context
    ) -> pb.ListTokensResponse:
        """List tokens, with the time of their last use on any control node."""
        machine = await latest_machine(self._api, context)
        me = caller.identity.get()
        visible = [
            each
            for each in self._tokens_of_all_regions()
            if _may_manage(me, each[0].role, each[0].project)
        ]
        suspended = {row.id for row, _ in visible if machine.tokens.find(row.id) is None}
        used_s = dict(self._authority.last_uses.times_s)
        if not request.local_use_only:
            metadata = forwarded_metadata(context.invocation_metadata())
            answers = await asyncio.gather(
                *(self._ask_last_use(each, metadata) for each in self._other_apis())
            )
            for token in (token for answer in answers for token in answer):
                time_s = token.last_use_time.ToNanoseconds() / 1e9
                used_s[token.id] = max(used_s.get(token.id, 0.0), time_s)
        visible.sort(key=lambda each: (plain_name(each[0].name), each[0].project, each[1]))
        response = pb.ListTokensResponse()
        for row, region in visible:
            token = to_proto(row, used_s.get(row.id, 0.0))
            token.region = region
            token.suspended = row.id in suspended
            response.tokens.append(token)
        return response

    def _tokens_of_all_regions(self) -> list[tuple[TokenRow, str]]:
        """Return the tokens of all regions, each with the name of its region."""
        machine = self._api.machine()
        here = self._api.region()
        found = [(row, here) for row in machine.tokens.rows.values()]
        for region in machine.regions():
            found += ((row, region.name) for row in machine.tokens.of_region(region.cluster_id))
        return found

    async def _ask_last_use(self, address: str, metadata: Any) -> list[pb.Token]:
        """Return the tokens with their last use on another control node, if it answers."""
        stub = access_pb2_grpc.AccessServiceStub(self._peers.get(address))
        request = pb.ListTokensRequest(local_use_only=True)
        try:
            answer = await stub.ListTokens(request, timeout=_USE_TIMEOUT_S, metadata=metadata)
        except grpc.aio.AioRpcError:
            return []
        return [token for token in answer.tokens if token.HasField("last_use_time")]

    async def GetCaller(self, request: pb.GetCallerRequest, context: Context) -> pb.Caller:
        """Return the identity that makes this call."""
        me = caller.identity.get()
        table = self._api.machine().tokens
        row = table.find(me.token_id)
        return pb.Caller(
            name=me.name,
            role=pb.Role.ValueType(me.role),
            project=me.project,
            tokens_required=table.required,
            expire_time=timestamp(row.expire_ms) if row is not None and row.expire_ms else None,
            token_id=me.token_id,
        )

    async def CreatePortTicket(
        self, request: pb.CreatePortTicketRequest, context: Context
    ) -> pb.CreatePortTicketResponse:
        """Create a ticket for a port of a sandbox, signed with the caller's token."""
        if not 1 <= request.port <= 65535:
            raise InvalidArgumentError("port: must be from 1 to 65535", field="port")
        ttl_s = request.ttl.seconds if request.HasField("ttl") else _TICKET_TTL_DEFAULT_S
        if not 1 <= ttl_s <= _TICKET_TTL_MAX_S:
            raise InvalidArgumentError("ttl: must be from 1 second to 30 days", field="ttl")
        validation.check_reference(request.sandbox, "sandbox")
        machine = await latest_machine(self._api, context)
        if (key := self._ticket_key()) or not machine.tokens.required:
            return _create_ticket(machine, request, ttl_s, key)

        async def create(
            request: pb.CreatePortTicketRequest, left_s: float
        ) -> pb.CreatePortTicketResponse:
            async with self._ticket_key_lock:
                if not self._ticket_key():
                    await self._make_ticket_key(left_s)
            return _create_ticket(self._api.machine(), request, ttl_s, self._ticket_key())

        return await self._api.forwarder.call(request, context, create)

    def _ticket_key(self) -> bytes:
        return self._api.cipher.ticket_key(self._api.machine().secret(TICKET_KEY))

    async def _make_ticket_key(self, left_s: float) -> None:
        """Store the first key for tickets, or replace one whose key for secrets is lost."""
        refusal = (
            "the first signed URL needs all control nodes to be upgraded: finish the upgrade, and "
            "see `prismctl control-node ls`"
        )
        await require_version(self._api, GENERATED_KEYS_VERSION, left_s, refusal)
        cipher = self._api.cipher
        stored = self._api.machine().secret(TICKET_KEY)
        is_lost = stored is not None and not cipher.ticket_key(stored)
        row = SecretRow(TICKET_KEY, cipher.encrypt(TICKET_KEY, secrets.token_hex(32)))
        # If an earlier attempt has stored a key meanwhile, this command is refused.
        await self._api.submit(PutSecret(row, replace=is_lost), 200)

    async def _put(self, command: Command, row: TokenRow, secret: str) -> pb.CreateTokenResponse:
        await commit(self._api, command, 200)
        row = self._api.machine().tokens.rows.get(row.id, row)
        return pb.CreateTokenResponse(token=to_proto(row, 0.0), secret=secret)

    def _check_new(self, name: str, project: str) -> None:
        """Check that a project may have another token with this name.

        Raises:
            AlreadyExistsError: The project already has a token with this name.
            WrongStateError: The project has too many tokens. All projects share the cluster's
                limit.
        """
        stored = self._api.machine().tokens.rows
        project_tokens = [
            row for row in (stored | self._creating).values() if row.project == project
        ]
        if any(plain_name(row.name) == name and row.id in stored for row in project_tokens):
            raise AlreadyExistsError(
                f"name: there is already a token {name}",
                field="name",
                metadata={"resource": "token"},
            )
        if caller.identity.get().role < Role.OPERATOR and len(project_tokens) >= PROJECT_TOKENS_MAX:
            raise WrongStateError(
                f"the project has {len(project_tokens)} tokens already: remove some with "
                "`prismctl token revoke`, or ask an operator to create this one"
            )

    def _find(self, reference: str, *, prefers_own: bool = False) -> tuple[TokenRow, str]:
        """Return a token that the caller may manage, and its region.

        Args:
            reference: Its id or name.
            prefers_own: If several regions have the name, take the token of this region.

        Raises:
            NotFoundError: There is no such token, or it belongs to another project.
            PermissionDeniedError: The token has a higher role than the caller.
            InvalidArgumentError: Several projects or regions have a token with this name.
        """
        me = caller.identity.get()
        visible = [
            e
            for e in self._tokens_of_all_regions()
            if me.role is Role.OPERATOR or e[0].project == me.project
        ]
        # Ids take precedence: otherwise a token named like the id of another token would protect
        # that token from revocation.
        matches = [each for each in visible if each[0].id == reference] or [
            each for each in visible if plain_name(each[0].name) == reference
        ]
        # An operator sees all projects. Prefer a token of the project that the call names.
        matches = [each for each in matches if each[0].project == current_project()] or matches
        if prefers_own:
            matches = [each for each in matches if each[1] == self._api.region()] or matches
        if not matches:
            raise NotFoundError(
                f"token: there is no token {reference!r}",
                field="token",
                metadata={"resource": "token"},
            )
        if len(matches) > 1:
            ids = ", ".join(
                f"{row.id} (project {row.project or DEFAULT_PROJECT}{region and ' in '}{region})"
                for row, region in matches[:_NAMED_MAX]
            )
            text = f"token: several tokens have the name {reference!r}: use an id: {ids}"
            raise InvalidArgumentError(text, field="token")
        _check_may_manage(me, matches[0][0].role, matches[0][0].project)
        return matches[0]


def new_token(
    key: str, name: str, role: int, project: str, project_id: str, valid_ms: int
) -> tuple[TokenRow, str]:
    """Return a token with a new secret, and the secret. With `valid_ms` 0, it never expires."""
    secret = tokens.create_token()
    now_ms = time.time_ns() // 1_000_000
    name = f"{project}/{name}" if project else name
    expire_ms = now_ms + valid_ms if valid_ms else 0
    secret = with_fingerprint(secret, tls.fingerprint())
    digest = tokens.digest(secret)
    row = TokenRow(
        id=key,
        name=name,
        role=role,
        project=project,
        digest=digest,
        create_ms=now_ms,
        expire_ms=expire_ms,
        project_id=project_id,
    )
    return row, secret


def _may_manage(me: caller.Caller, role: int, project: str) -> bool:
    return me.role is Role.OPERATOR or (role <= me.role and project == me.project)


def _check_may_manage(me: caller.Caller, role: int, project: str) -> None:
    """Check that nobody gets a token with more rights than the caller has.

    Raises:
        PermissionDeniedError: The token is for another project, or has a higher role.
    """
    if not _may_manage(me, role, project):
        raise PermissionDeniedError(
            f"{me.name} may only manage tokens of its own project with the role "
            f"{me.role.name.lower()} or lower",
            metadata={"role": Role.OPERATOR.name.lower()},
        )


def _create_ticket(
    machine: Machine, request: pb.CreatePortTicketRequest, ttl_s: int, key: bytes
) -> pb.CreatePortTicketResponse:
    """Return a ticket for the caller; an empty one if the cluster needs no tokens.

    Raises:
        NotFoundError: There is no such sandbox.
        PermissionDeniedError: The caller has no token.
        UnauthenticatedError: The token was rotated during the call.
    """
    sandbox = find_exact_sandbox(machine, request.sandbox)
    expire_s = math.ceil(time.time()) + ttl_s
    if not machine.tokens.required:
        return pb.CreatePortTicketResponse(expire_time=timestamp(expire_s * 1000))
    me = caller.identity.get()
    token = machine.tokens.find(me.token_id)
    if token is None:
        raise PermissionDeniedError(
            f"a ticket is signed with a token, and {me.name} has none: run `prismctl login`, "
            "or make the port public"
        )
    # A ticket that is signed with the new digest would give the old secret lasting access.
    if tokens.credential(token.id, token.digest) != me.credential:
        raise UnauthenticatedError("the token was rotated: use its new secret")
    ticket = tickets.Ticket(sandbox.id, request.port, expire_s, token.id)
    expire_ms = expire_s * 1000
    if token.expire_ms:
        expire_ms = min(expire_ms, token.expire_ms)
    return pb.CreatePortTicketResponse(
        ticket=ticket.sign(token.digest, key), expire_time=timestamp(expire_ms)
    )


def _duration_ms(ttl: duration_pb2.Duration) -> int:
    if not 1 <= ttl.seconds <= _TTL_S_MAX:
        raise InvalidArgumentError("ttl: must be from 1 second to 100 years", field="ttl")
    return ttl.ToMilliseconds()


def to_proto(row: TokenRow, used_s: float) -> pb.Token:
    """Return a token without its secret, with the time of its last use; 0 if unknown."""
    return pb.Token(
        id=row.id,
        name=plain_name(row.name),
        role=pb.Role.ValueType(row.role),
        project=row.project,
        create_time=timestamp(row.create_ms),
        expire_time=timestamp(row.expire_ms) if row.expire_ms else None,
        last_use_time=timestamp(int(used_s * 1000)) if used_s else None,
    )
