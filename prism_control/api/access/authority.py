"""Authenticates and authorizes each call of the API port.

A control node checks tokens against its own copy of the state, and trusts that copy only for a
moment after a read barrier. So no call waits, and a revoked token is refused everywhere within a
second. Without a leader, the node refuses calls. Signed tokens would need the same replication for
their revocations.

A token is long and random, so its digest needs no salt and no slow hash function. A cluster that
had a token stays closed after its last one is removed, so that no mistake opens it.
"""

import asyncio
import contextlib
import functools
import math
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple

from prism_contract.addresses import Address
from prism_contract.errors import (
    NodeLockedOutError,
    NoLeaderError,
    PermissionDeniedError,
    PrismError,
    UnauthenticatedError,
)
from prism_contract.names import DEFAULT_PROJECT
from prism_contract.rpc import tls
from prism_contract.rpc.tls import PeerRole
from prism_control.api.access import rules
from prism_control.api.access.hidden import value_remover
from prism_control.api.access.last_uses import LastUses
from prism_control.api.access.wrong_tokens import AuthFailureLimiter
from prism_control.state.joining import locked_out_message
from prism_control.state.specs import plain_name
from prism_control.state.tokens import TokenRow, TokenTable
from prism_daemon_base import tickets, tokens
from prism_daemon_base.caller import (
    ANONYMOUS,
    ORIGIN,
    PROJECT,
    Caller,
    Role,
    certified_admission,
    certified_nodes,
    identity,
    is_local_socket,
    metadata,
    proves_role,
)
from prism_daemon_base.grpc_server.call import ServerCall
from prism_daemon_base.grpc_server.call_guard import end_call
from prism_daemon_base.grpc_server.headers import Metadata
from prism_daemon_base.grpc_server.local_user import is_local_daemon
from prism_daemon_base.grpc_server.relay.groups import GroupIdentity
from prism_daemon_base.notifier import Notifier

#: A control node trusts its replica of the tokens for this time after a leader has confirmed it. So
#: calls that arrive this long after a revocation are refused everywhere, also by a node without
#: contact to a leader.
TRUST_S: Final = 0.9
#: How often the replica of the tokens is confirmed in the background, so that calls do not have to
#: wait for it.
_CONFIRM_INTERVAL_S: Final = 0.3
#: How long a call waits for the confirmation. An election takes 1 to 2 s.
_CONFIRM_TIMEOUT_S: Final = 3.0
#: File in the data directory. It exists while this node knows that the cluster needs no tokens.
_OPEN_FILE: Final = "no-tokens"
#: The identity of all callers of a cluster that needs no tokens.
_ANYBODY: Final = Caller()


class _Proof(NamedTuple):
    """The identity of a caller, as its token or ticket proves it.

    Attributes:
        caller: The identity.
        row: The token, or the token with which the ticket was signed.
        end_s: When the ticket expires, in seconds since 1970. Infinite for a token, whose expiry
            time is in `row`.
    """

    caller: Caller
    row: TokenRow
    end_s: float = float("inf")


class Authority:
    """Checks the callers of one control node, against its replica of the tokens.

    A check needs no disk access and no call to another node. A call waits for the leader only if
    the replica has not been confirmed for almost a second.

    Args:
        table: Returns this node's copy of the tokens; None while it belongs to no cluster.
        confirm: Returns when this node has all writes that were acknowledged before.
        directory: The data directory.
        ticket_key: Returns the key with which tickets are signed; empty if there is none.
        wrong_tokens: Slows down clients that guess tokens.
        is_elsewhere: Returns whether a sandbox id belongs to another region.
        admits: Takes the name of a node and an admission, and returns whether a certificate with
            this name and admission is still valid.
        insecure: Calls need no token, as long as the cluster has never had one.
    """

    def __init__(
        self,
        table: Callable[[], TokenTable | None],
        confirm: Callable[[], Awaitable[None]],
        directory: Path,
        ticket_key: Callable[[], bytes],
        wrong_tokens: AuthFailureLimiter,
        is_elsewhere: Callable[[str], bool] = lambda _: False,
        admits: Callable[[str, str], bool] = lambda _name, _admission: True,
        *,
        insecure: bool = False,
    ) -> None:
        self._admits = admits
        self._insecure = insecure
        self._is_elsewhere = is_elsewhere
        self._table = table
        self._wrong_tokens = wrong_tokens
        self._ticket_key = ticket_key
        self._confirm = confirm
        self._open_file = directory / _OPEN_FILE
        #: Whether the cluster needed no tokens when this node last had contact with a leader. Its
        #: replica of the state can be outdated after a restart, or empty.
        self._is_open = self._open_file.exists()
        if not insecure:
            self._set_open(is_open=False)
        #: Monotonic time before which all acknowledged writes are in the copy.
        self._confirmed_s = float("-inf")
        #: The newest confirmation, and the monotonic time of its start.
        self._confirming: asyncio.Task[None] | None = None
        self._confirming_s = float("-inf")
        #: Notified when a confirmation has succeeded or failed.
        self._attempted = Notifier()
        #: All calls in progress that use a token or a ticket. A call is aborted when its token or
        #: ticket becomes invalid.
        self._calls: dict[ServerCall, _Proof] = {}
        #: The calls whose token no longer existed at the last check.
        self._calls_to_end: list[ServerCall] = []
        self.last_uses = LastUses(directory)
        #: The address of the API port.
        self.address = Address("127.0.0.1", 0)

    # ── One call ─────────────────────────────────────────────────────────────────────────────

    async def identify(self, method: str, context: ServerCall) -> Caller:
        """Return the identity of the caller, if it has permission for this call.

        Args:
            method: "/package.Service/Method".
            context: The call.

        Raises:
            UnauthenticatedError: The call needs a token, and has no valid one.
            PermissionDeniedError: The caller may not make this call, or not in this project.
            NoLeaderError: This node cannot find out whether the token is still valid.
        """
        required_role = rules.ROLES.get(method)
        if required_role is None:
            return await self._identify_other(method, context)
        authorization, project = _credentials_in(metadata.get())
        if is_local_socket(context):
            return Caller("(local socket)", Role.OPERATOR, project)
        table = self._table()
        if table is None:
            if self._insecure:
                return Caller(project=project)
            raise NoLeaderError(
                "this control node has not joined a cluster yet: its log says why",
                retry_after_s=_CONFIRM_INTERVAL_S,
            )
        if method not in rules.DIAGNOSTIC and self._needs_confirmation(table):
            table = await self._wait_confirmed()
        if not self._needs_tokens(table):
            return Caller(project=project) if project else _ANYBODY
        proof = None
        if token := tokens.from_metadata(authorization):
            try:
                proof = await self._prove(table, token, project, method)
            except UnauthenticatedError as error:
                raise await self._wrong_tokens.refuse(context.peer(), error) from None
        caller = self._identify_without_token(project, context) if proof is None else proof.caller
        if caller.role < required_role:
            # Set the identity, so that the audit log names the caller that was refused.
            identity.set(caller)
            raise PermissionDeniedError(
                f"this needs the role {required_role.name.lower()}, but {caller.name} has the role "
                f"{caller.role.name.lower()} (call: {method.rpartition('/')[2]})",
                metadata={"role": required_role.name.lower()},
            )
        if caller.role < Role.USER:
            context.edit_response = value_remover(method)
        if proof is not None:
            self._watch(proof, context)
        return caller

    def identify_group(
        self, method: str, credentials: Metadata, arrived_s: float
    ) -> GroupIdentity | None:
        """Return what `identify` would for all calls with some credentials, if it is certain now.

        None means that each call must be checked by itself. No call may be of the local socket.
        """
        table = self._table()
        if table is None or self._needs_confirmation(table, arrived_s):
            return None
        authorization, project = _credentials_in(credentials)
        if not self._needs_tokens(table):
            return GroupIdentity(Caller(project=project), lambda _: None)
        if not (token := tokens.from_metadata(authorization)):
            return None
        try:
            proof = self._check_token(table, token, project, method)
        except PrismError:
            return None
        if proof.caller.role < max(rules.ROLES[method], Role.USER):
            return None
        return GroupIdentity(proof.caller, functools.partial(self._watch, proof))

    def updating(self, arrived_s: float) -> asyncio.Task[None] | None:
        """Return a confirmation of the tokens if calls must wait for one. It may fail."""
        table = self._table()
        return (
            self._start_confirming()
            if table is not None and self._needs_confirmation(table, arrived_s)
            else None
        )

    def _needs_confirmation(self, table: TokenTable, arrived_s: float = math.inf) -> bool:
        return not self._is_confirmed(arrived_s) and (table.required or not self._is_open)

    def _is_confirmed(self, arrived_s: float = math.inf) -> bool:
        """Return whether the copy may be used for a call that has arrived at a monotonic time.

        A confirmation that began after its arrival is enough, even if it took longer than the copy
        is trusted. Otherwise a busy or distant leader would count as none.
        """
        return self._confirmed_s >= min(arrived_s, time.monotonic() - TRUST_S)

    def _watch(self, proof: _Proof, call: ServerCall) -> None:
        self._calls[call] = proof
        call.add_done_callback(self._calls.__delitem__)

    async def _identify_other(self, method: str, context: ServerCall) -> Caller:
        """Identify the caller of a method that is not for users."""
        if method in rules.PUBLIC:
            return ANONYMOUS
        if method not in rules.AGENTS:
            raise PermissionDeniedError(
                f"{method} is not in the table of permissions (prism_control/api/access/rules.py)"
            )
        # An earlier check has verified that the certificate belongs to an agent.
        if tls.is_enabled():
            await self._check_admission(context)
            return Caller("(agent)")
        if not self._needs_tokens(self._table()) or self._is_daemon(context):
            return Caller("(agent)")
        raise UnauthenticatedError(
            "without TLS, prism-agent must run on the same machine as the "
            "control node, as root or as the same user; on other machines, use `prismctl invite "
            "agent`"
        )

    async def _check_admission(self, context: ServerCall) -> None:
        """Check that the node in an agent's certificate was not removed."""
        admission = certified_admission(context)
        for name in certified_nodes(context):
            if not self._is_confirmed():
                await self._wait_confirmed()
            if not self._admits(name, admission):
                # The node may have joined a moment ago.
                await self.confirmed()
                if not self._admits(name, admission):
                    raise NodeLockedOutError(locked_out_message(name))

    def _needs_tokens(self, table: TokenTable | None) -> bool:
        return not self._insecure or (table is not None and table.required)

    async def _prove(self, table: TokenTable, token: str, project: str, method: str) -> _Proof:
        """Authenticate a caller by a token or a ticket.

        If the copy does not know a token, another control node may have created it a moment ago. So
        an unknown token is refused only after a leader has confirmed the copy again.
        """
        is_ticket = token.startswith(tickets.PREFIX)
        check = self._check_ticket if is_ticket else self._check_token
        try:
            return check(table, token, project, method)
        except UnauthenticatedError:
            if not is_ticket and not tokens.is_token(token):
                raise
        return check(await self.confirmed(), token, project, method)

    def _check_token(self, table: TokenTable, token: str, project: str, method: str) -> _Proof:
        """Authenticate a caller by a token."""
        row = table.with_digest(tokens.digest(token))
        now_s = time.time()
        if row is None:
            if not tokens.is_token(token):
                raise _refused("the token is incomplete or misspelled: its checksum is wrong")
            raise _refused("the token is unknown or was revoked")
        if row.expire_ms and row.expire_ms <= now_s * 1000:
            raise _refused(f"the token {plain_name(row.name)} has expired")
        caller = _identity_of(row, project)
        self.last_uses.times_s[row.id] = now_s
        return _Proof(caller, row)

    def _check_ticket(self, table: TokenTable, text: str, project: str, method: str) -> _Proof:
        """Authenticate a caller by a ticket."""
        ticket = tickets.parse(text)
        row = table.find(ticket.token_id) if ticket else None
        now_s = time.time()
        if (
            ticket is None
            or row is None
            or not self._is_signed(ticket, row, text)
            or ticket.expire_s <= now_s
            or 0 < row.expire_ms <= now_s * 1000
        ):
            raise UnauthenticatedError(
                "the ticket is not valid any more; get a new URL with `prismctl sandbox url`"
            )
        if method not in rules.FOR_TICKETS:
            raise PermissionDeniedError("a ticket only opens a port; this call needs a token")
        port = ticket.sandbox_id, ticket.port
        caller = replace(_identity_of(row, project), only_port=port, expire_s=ticket.expire_s)
        return _Proof(caller, row, ticket.expire_s)

    def _is_signed(self, ticket: tickets.Ticket, row: TokenRow, text: str) -> bool:
        if self._is_elsewhere(ticket.sandbox_id):
            # The ticket grants no access in this region. The region of the sandbox has the key, and
            # checks the ticket again.
            return ticket.is_signed_for(row.digest, text)
        key = self._ticket_key()
        return bool(key) and ticket.is_signed_by(row.digest, key, text)

    def _identify_without_token(self, project: str, context: ServerCall) -> Caller:
        """Return the identity of a caller without a token."""
        # The caller has used the local socket of another control node, which has checked it.
        is_forwarded = any(key == ORIGIN for key, _ in metadata.get())
        if is_forwarded and (
            proves_role(context, PeerRole.CONTROL)
            or (not tls.is_enabled() and self._is_daemon(context))
        ):
            return Caller("(control node)", Role.OPERATOR, project)
        raise _refused("this call needs a token")

    def _is_daemon(self, context: ServerCall) -> bool:
        return is_local_daemon(context, self.address)

    # ── The copy of the tokens ───────────────────────────────────────────────────────────────

    async def run(self) -> None:
        """Keep the copy confirmed until cancelled, so that calls need not wait."""
        while True:
            table = self._table()
            if table is not None and table.required:
                self._set_open(is_open=False)
                # After a restart, the copy lacks the newest tokens until a leader confirms it.
                if self._is_confirmed():
                    self.last_uses.forget_removed(table)
                self._end_calls(table)
            if not self._is_open:
                # No wait: calls with invalid tokens must end even while no leader answers.
                self._start_confirming()
            await asyncio.sleep(_CONFIRM_INTERVAL_S)

    def _end_calls(self, table: TokenTable) -> None:
        """End the calls whose token was revoked or rotated, or whose token or ticket has expired.

        A call that has rotated its own token must still return the new secret. So a call whose
        token has changed is aborted only at the next check.
        """
        now_s = time.time()
        ending = self._calls_to_end
        self._calls_to_end = []
        # Many thousand calls share a few tokens.
        digests = {proof.row.digest for proof in self._calls.values()}
        invalid_digests = {digest for digest in digests if table.with_digest(digest) is None}
        for call, proof in self._calls.items():
            if 0 < proof.row.expire_ms <= now_s * 1000 or proof.end_s <= now_s:
                ending.append(call)
            elif proof.row.digest in invalid_digests:
                self._calls_to_end.append(call)
        for call in ending:
            if call in self._calls:
                end_call(call, _refused("the token was revoked or has expired"))

    def _start_confirming(self) -> asyncio.Task[None]:
        """Return a confirmation in progress that has just begun.

        Slow ones overlap. Otherwise the copy would become twice as old as one of them takes.
        """
        now_s = time.monotonic()
        is_recent = now_s - self._confirming_s < _CONFIRM_INTERVAL_S / 2
        if self._confirming is None or self._confirming.done() or not is_recent:
            self._confirming = asyncio.get_running_loop().create_task(self._confirm_copy())
            self._confirming.add_done_callback(lambda _: self._attempted.notify())
            self._confirming_s = now_s
        return self._confirming

    async def _confirm_copy(self) -> None:
        started_s = time.monotonic()
        try:
            async with asyncio.timeout(_CONFIRM_TIMEOUT_S):
                await self._confirm()
        except TimeoutError:
            return
        except PrismError:
            # A member that is shutting down refuses at once. Without this pause, waiting calls
            # would retry in a busy loop.
            await asyncio.sleep(_CONFIRM_INTERVAL_S)
            return
        table = self._table()
        if table is not None:
            self._confirmed_s = max(self._confirmed_s, started_s)
            self._set_open(is_open=not self._needs_tokens(table))

    async def confirmed(self) -> TokenTable:
        """Return the tokens when this node has all writes that were acknowledged before.

        Raises:
            NoLeaderError: No leader has answered for some seconds.
        """
        return await self._wait_confirmed(needs_new=True)

    async def _wait_confirmed(self, *, needs_new: bool = False) -> TokenTable:
        """Return the tokens after a leader has confirmed them.

        Args:
            needs_new: Even a recent confirmation from before this call is not enough.
        """
        began_s = time.monotonic()

        def confirmed_table() -> TokenTable | None:
            is_enough = self._confirmed_s >= began_s if needs_new else self._is_confirmed(began_s)
            return self._table() if is_enough else None

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_CONFIRM_TIMEOUT_S):
                while (table := confirmed_table()) is None:
                    self._start_confirming()
                    # Thousands of calls at once would delay the next confirmation.
                    await self._attempted.wait_batched()
                return table  # a second check could find that the trust has just ended
        if (table := confirmed_table()) is not None:
            return table
        raise NoLeaderError(
            "this control node cannot check the caller, because it has no contact with a leader: "
            "use another control node, or try again",
            retry_after_s=1.0,
        )

    def _set_open(self, *, is_open: bool) -> None:
        """Record whether the cluster needs no tokens, for the time after a restart."""
        if is_open == self._is_open:
            return
        self._is_open = is_open
        if is_open:
            # Without the file, this node asks a leader again after a restart.
            with contextlib.suppress(OSError):
                self._open_file.touch(mode=0o600)
        else:
            self._open_file.unlink(missing_ok=True)


def _credentials_in(pairs: Iterable[tuple[str, Any]]) -> tuple[str, str]:
    """Return the authorization and the project in the metadata of a call."""
    authorization = project = ""
    for key, value in pairs:
        if key == tokens.AUTHORIZATION:
            authorization = value
        elif key == PROJECT and isinstance(value, str):
            project = value
    return authorization, project


# Many thousand calls share a few tokens. A changed token has a new row, so the cache is never
# stale.
@functools.lru_cache(maxsize=256)
def _identity_of(row: TokenRow, project: str) -> Caller:
    """Return the identity of a token in the project of a call.

    Raises:
        PermissionDeniedError: The token is for another project.
    """
    name = row.holder
    credential = tokens.credential(row.id, row.digest)
    if row.role >= Role.OPERATOR:
        return Caller(name, Role(row.role), project, token_id=row.id, credential=credential)
    if project not in ("", row.project or DEFAULT_PROJECT):
        token_project = f"project {row.project}" if row.project else "the default project"
        raise PermissionDeniedError(f"the token {name} is for {token_project}, not for {project}")
    return Caller(name, Role(row.role), row.project, token_id=row.id, credential=credential)


def _refused(problem: str) -> UnauthenticatedError:
    return UnauthenticatedError(
        f"{problem}; an operator can create one with `prismctl token create`; then run "
        "`prismctl login`, or set PRISM_TOKEN"
    )
