"""Which members count for a majority, and why the others do not.

A follower behind a closed port still sends requests for votes, so a recent message proves nothing.
The leader counts a member while its match index grows, or while it has all entries and answers
heartbeats. Without a leader, a member counts the peers with which it has both streams. Raft decides
nothing by this.

No message advises `prismd recover`: a member cannot tell dead machines from a broken network, and a
recovery during a partition makes two clusters.
"""

import asyncio
import logging
import time
from typing import Final

from prism.raft.v1 import raft_pb2

from prism_control.driver.clock import TICK_S
from prism_control.driver.driver import Driver
from prism_control.raft.types import Member, MemberId
from prism_control.transport.errors import Cause, PeerError
from prism_control.transport.peers import Transport

logger = logging.getLogger(__name__)

#: The longest election timeout. A shorter failure, such as a reconnect, is not reported.
_GRACE_S: Final = 2.0
#: During a failure: as often as the leader sends heartbeats, which carry the result to followers.
_CHECK_INTERVAL_S: Final = 0.1


class PeerHealth:
    """Combines what this member sees of its peers with what they report.

    All methods but `run` only read, and work in any thread.
    """

    def __init__(self, me: Member, driver: Driver, transport: Transport) -> None:
        self._me = me
        self._driver = driver
        self._transport = transport

    def own_errors(self) -> dict[MemberId, PeerError]:
        """Return the peers with which this member cannot work, and the last error of each."""
        found = {peer.id: self._error(peer) for peer in self._peers()}
        return {peer_id: error for peer_id, error in found.items() if error is not None}

    def unreachable(self) -> dict[MemberId, str]:
        """Return the members that do not count for a majority, each with the reason.

        Only the leader knows who acknowledges entries, so its followers repeat what it reports.
        That can include this member. Without a leader, the own connections decide.
        """
        leader = self._driver.leader
        if leader is not None and leader.id != self._me.id:
            return self._transport.reported_errors.get(leader.id, {})
        return {peer_id: error.text for peer_id, error in self.own_errors().items()}

    def errors(self) -> dict[MemberId, list[str]]:
        """Return all known errors about each member, also about one that counts."""
        unreachable = self.unreachable()
        reports = [{peer_id: error.text for peer_id, error in self.own_errors().items()}]
        reports.append(unreachable)
        if self._driver.core.replication is not None:
            # Only the reports of followers that answer are up to date.
            for peer in self._peers():
                if peer.id not in unreachable:
                    report = self._transport.reported_errors.get(peer.id, {})
                    reports.append({it: report[it] for it in report.keys() - unreachable.keys()})
        return {
            member.id: texts
            for member in self._driver.configuration.members
            if (texts := list(dict.fromkeys(it[member.id] for it in reports if member.id in it)))
        }

    async def run(self) -> None:
        """Log the errors of this member, and let its peers know them, until cancelled."""
        # Causes can alternate, as `timeout` and `no_route` do. Each is logged once in an outage.
        logged: dict[MemberId, set[Cause]] = {}
        while True:
            errors = self.own_errors()
            self._transport.own_errors = [
                raft_pb2.PeerError(member_id=peer_id, text=error.text)
                for peer_id, error in errors.items()
            ]
            leads = self._driver.core.replication is not None
            for peer in self._peers():
                has_ended = peer.id in logged and peer.id not in errors
                # A former leader does not know whether a peer acknowledges entries again.
                if has_ended and (leads or logged[peer.id] != {Cause.NO_ACKNOWLEDGEMENT}):
                    logger.info("%s is reachable again", peer.name)
            logged = {peer_id: logged.get(peer_id, set()) for peer_id in errors}
            for peer_id, error in errors.items():
                if error.cause not in logged[peer_id]:
                    logged[peer_id].add(error.cause)
                    logger.warning("%s", error.text)
            # No error can begin before the longest current failure has lasted for `_GRACE_S`.
            failing_s = max(map(self._failing_s, self._peers()), default=0.0)
            await asyncio.sleep(max(_GRACE_S - failing_s, _CHECK_INTERVAL_S))

    def _peers(self) -> list[Member]:
        return [it for it in self._driver.configuration.members if it.id != self._me.id]

    def _failing_s(self, peer: Member) -> float:
        """Return for how long a peer has lacked a stream, or has made no progress."""
        broken_s = self._transport.broken_since_s(peer.id)
        replication = self._driver.core.replication
        progress = replication.progress.get(peer.id) if replication is not None else None
        stuck_s = 0.0 if progress is None else progress.ticks_since_progress * TICK_S
        return stuck_s if broken_s is None else max(stuck_s, time.monotonic() - broken_s)

    def _error(self, peer: Member) -> PeerError | None:
        if self._failing_s(peer) < _GRACE_S:
            return None
        me = self._me
        if error := self._transport.link_error(peer.id):
            text = f"{me.name} cannot reach {peer.name} at {peer.raft_address}: {error.text}"
            return PeerError(error.cause, text)
        if self._transport.broken_since_s(peer.id) is not None:
            return PeerError(
                Cause.NO_INBOUND,
                f"{peer.name} does not connect to {me.name} at {me.raft_address}, although the "
                f"other direction works: check that this port is open, and the log of {peer.name}",
            )
        return PeerError(
            Cause.NO_ACKNOWLEDGEMENT,
            f"{peer.name} acknowledges no entries of {me.name}: it hangs, its disk is full or "
            "slow, it loads a snapshot, or packets are lost",
        )
