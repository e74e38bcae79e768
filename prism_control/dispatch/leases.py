"""Renews the leases of nodes, on a stream of its own (docs/adr/0252).

A renewal also tells the node which of its grants have ended (docs/adr/0079).

The stream of a session can have a backlog in both directions, and nothing may queue in front of a
renewal. Both streams share a connection, so they reach the same control node behind a load
balancer. The leader answers a renewal without a commit.
"""

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final

from prism.agent.v1 import agent_pb2

from prism_contract.errors import InvalidArgumentError, WrongStateError
from prism_contract.limits import GRANTS_MAX
from prism_control.dispatch.session import Session
from prism_control.scheduler.liveness import Liveness
from prism_control.state.tokens import TokenTable
from prism_daemon_base.tokens import credential

#: A stream is closed if its first request does not arrive within this time.
_FIRST_REQUEST_TIMEOUT_S: Final = 10.0
#: Pause after each renewal, so that a hostile node cannot keep the event loop busy.
_PAUSE_S: Final = 0.02
#: Added to the pause for each credential in the renewal.
_CREDENTIAL_PAUSE_S: Final = 1e-4
#: A larger renewal is refused. This allows 80 bytes for each credential.
_REQUEST_BYTES_MAX: Final = 80 * GRANTS_MAX
#: A node gets no lease if its session has been stuck for this long. Otherwise an agent that reads
#: nothing would stay READY, and the leader would collect assignments for it forever.
_STUCK_S: Final = 120.0


class LeaseServer:
    """Answers renewals. They need no commit, and the rate limit of sessions does not apply."""

    def __init__(self) -> None:
        #: The sessions whose stream of renewals has not begun, by token.
        self._unused: dict[str, tuple[Session, Liveness]] = {}

    @contextmanager
    def token(self, session: Session, liveness: Liveness) -> Iterator[str]:
        """Yield the token for one stream of renewals, which are valid until the block ends."""
        token = secrets.token_hex(16)
        self._unused[token] = session, liveness
        try:
            yield token
        finally:
            self._unused.pop(token, None)
            session.end(WrongStateError("the session has ended: register again"))

    async def serve(
        self,
        requests: AsyncIterator[agent_pb2.RenewLeaseRequest],
        write: Callable[[agent_pb2.RenewLeaseResponse], Awaitable[None]],
        tokens: Callable[[], TokenTable],
    ) -> None:
        """Answer the renewals of one session.

        Raises:
            PrismError: The token is unknown or was used, or the session has ended.
        """
        async with asyncio.timeout(_FIRST_REQUEST_TIMEOUT_S):
            request = await anext(requests, None)
        if request is None or request.lease_token not in self._unused:
            raise WrongStateError("no session has this lease token: register again")
        session, liveness = self._unused.pop(request.lease_token)
        while request is not None:
            if request.ByteSize() > _REQUEST_BYTES_MAX or len(request.credentials) > GRANTS_MAX:
                raise InvalidArgumentError(
                    f"a renewal has at most {_REQUEST_BYTES_MAX} bytes and {GRANTS_MAX} credentials"
                )
            _renew(session, liveness)
            revoked = [each for each in request.credentials if not _is_valid(each, tokens())]
            await write(agent_pb2.RenewLeaseResponse(revoked=revoked, time_s=int(time.time())))
            await asyncio.sleep(_PAUSE_S + _CREDENTIAL_PAUSE_S * len(request.credentials))
            request = await anext(requests, None)


def _is_valid(text: str, tokens: TokenTable) -> bool:
    """Return whether the token behind a credential would be accepted now."""
    if not text:
        return not tokens.required
    row = tokens.find(text.partition(".")[0])
    if row is None or text != credential(row.id, row.digest):
        return False
    return not 0 < row.expire_ms <= time.time() * 1000


def _renew(session: Session, liveness: Liveness) -> None:
    """Record a renewal, or raise the error with which the session ends."""
    if asyncio.get_running_loop().time() - session.answered_s > _STUCK_S:
        session.end(WrongStateError("the session is stuck: register again"))
    if session.error is None and not liveness.record_heartbeat(
        session.agent.node_id, session.incarnation, time.monotonic_ns() // 1_000_000
    ):
        session.end(WrongStateError("this node is LOST or has registered again: register again"))
    if session.error is not None:
        raise session.error
