"""The status of a control node: readiness, warnings, and the state of the cluster."""

import time
from collections import Counter
from collections.abc import Callable
from typing import Final

from google.protobuf import timestamp_pb2
from prism.cluster.v1 import cluster_pb2

from prism_contract import __version__
from prism_control.driver.driver import Driver
from prism_control.driver.replica import Replica
from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.node.peer_health import PeerHealth
from prism_control.raft.types import NO_MEMBER, Member, MemberId, Role
from prism_control.state.model import SandboxState
from prism_control.transport.peers import Transport

_SEE_CAUSES: Final = "see docs/operations/troubleshooting.md#a-control-node-is-unreachable"
_ROLES: Final = {
    Role.FOLLOWER: cluster_pb2.CONTROL_NODE_ROLE_FOLLOWER,
    Role.PRE_CANDIDATE: cluster_pb2.CONTROL_NODE_ROLE_CANDIDATE,
    Role.CANDIDATE: cluster_pb2.CONTROL_NODE_ROLE_CANDIDATE,
    Role.LEADER: cluster_pb2.CONTROL_NODE_ROLE_LEADER,
}


class NodeStatus:
    """Reports the status of a node that belongs to a cluster. It only reads, from any thread.

    Args:
        me: This member.
        cluster_id: Id of this cluster.
        driver: The Raft driver.
        transport: The connections to the other members.
        health: Knows which members are reachable.
        replica: The replicated state.
        has_free_space: Whether the disk has space for more commands.
        cipher: Knows which members can decrypt secrets.
    """

    def __init__(
        self,
        me: Member,
        cluster_id: str,
        driver: Driver,
        transport: Transport,
        health: PeerHealth,
        replica: Replica,
        has_free_space: Callable[[], bool],
        cipher: SecretCipher,
    ) -> None:
        self._cipher = cipher
        self._me = me
        self._cluster_id = cluster_id
        self._driver = driver
        self._transport = transport
        self.health = health
        self._replica = replica
        self._has_free_space = has_free_space
        self._started = time.monotonic()

    def matches(self) -> dict[MemberId, int]:
        """Return the highest index known to be on the disk of each member; only on the leader."""
        replication = self._driver.core.replication
        if replication is None:
            return {}
        return {member: p.match for member, p in dict(replication.progress).items()}

    # ── Messages for operators ───────────────────────────────────────────────────────────────

    def readiness(self) -> tuple[bool, str]:
        """Return whether this member can serve requests, and the reason or the current leader."""
        leader = self._driver.leader
        members = self._driver.configuration.ids()
        if members and self._me.id not in members:
            return False, (
                "this control node was removed from the cluster: stop it; to bring it back, start "
                "it with an empty --data-dir and --join"
            )
        if self._driver.disk_full:
            return False, "the disk is full: writes wait until there is free space"
        if self._driver.stalled:
            return False, "the disk does not respond: writes wait until it does"
        if leader is None and self._is_being_removed():
            return False, (
                "this control node is being removed from the cluster and has no leader: when "
                "`prismctl control-node ls` on another one does not list it any more, stop it"
            )
        if leader is None:
            return False, self._no_leader_reason()
        if leader.id == self._me.id and not self._driver.is_ready_leader:
            return (
                False,
                "this control node is the new leader and is still applying earlier entries",
            )
        if leader.id == self._me.id and not self._has_free_space():
            return False, (
                "this control node is the leader and the disk is full: writes are refused until "
                "there is free space"
            )
        return True, f"{leader.name} leads in term {self._driver.core.term}"

    def _is_being_removed(self) -> bool:
        """Whether a change in progress removes this member.

        The other members do not tell a removed member when the change is complete.
        """
        configuration = self._driver.configuration
        remaining = {*configuration.voters, *configuration.learners}
        return configuration.is_joint and self._me.id not in remaining

    def warnings(self) -> list[str]:
        """Return a message for each problem, with what to do about it."""
        warnings = []
        ready, text = self.readiness()
        if not ready:
            warnings.append(text)
        unreachable = self._unreachable()
        errors = self.health.errors()
        if unreachable and ready:
            voters, reachable = self.count_voters()
            spare = reachable - (voters // 2 + 1)
            names = ", ".join(member.name for member in unreachable)
            warnings.append(
                f"unreachable: {names}; {max(spare, 0)} more control nodes can fail before writes "
                f"stop: first check the network, then whether they run; {_SEE_CAUSES}"
            )
        elif ready and any(map(self._driver.configuration.is_voter, errors)):
            warnings.append(
                "some control nodes cannot reach each other: if the leader fails, the others may "
                f"not elect a new one; {_SEE_CAUSES}"
            )
        warnings += (text for texts in errors.values() for text in texts)
        if disagreement := self._cipher.describe_key_mismatch():
            warnings.append(disagreement)
        if self._driver.is_ready_leader and (unreadable := self._cipher.explain_unreadable()):
            warnings.append(
                f"{unreadable}; the log of the leader names them; if the key is lost, store them "
                "again: see `If the key is lost` in docs/operations/access.md"
            )
        return warnings

    def count_voters(self) -> tuple[int, int]:
        """Return the number of voters, and how many of them are reachable."""
        voters = set(self._driver.configuration.voters)
        return len(voters), len(voters - self.health.unreachable().keys())

    def _no_leader_reason(self) -> str:
        configuration = self._driver.configuration
        unreachable = [m for m in self._unreachable() if configuration.is_voter(m.id)]
        voters = len({*configuration.voters, *configuration.voters_outgoing})
        if not voters:
            return "this control node waits for the leader of its cluster to send it the state"
        if voters - len(unreachable) > voters // 2:
            return "no leader: an election is in progress; writes wait until it ends"
        names = ", ".join(member.name for member in unreachable)
        # The list starts with the latest failure. The majority was lost with the failure at this
        # index: since then, too few voters are left.
        now_s = time.monotonic()
        failures_s = (self._transport.broken_since_s(it.id) or now_s for it in unreachable)
        reachable = voters - len(unreachable)
        silent_s = now_s - sorted(failures_s, reverse=True)[voters // 2 - reachable]
        since = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(time.time() - silent_s))
        return (
            f"{len(unreachable)} of {voters} voters unreachable since {since}, {silent_s:.0f} s "
            f"({names}): without a majority, writes and consistent reads are refused, while "
            "running sandboxes continue; first check the network, because the others may have a "
            f"leader, then start those that do not run; {_SEE_CAUSES}"
        )

    def _unreachable(self) -> list[Member]:
        unreachable = self.health.unreachable()
        return [it for it in self._driver.configuration.members if it.id in unreachable]

    def last_contact(self, member_id: MemberId) -> float:
        """Return the monotonic time of the last contact, or of the start if there was none."""
        return self._transport.last_contact.get(member_id, self._started)

    # ── API responses ────────────────────────────────────────────────────────────────────────

    def control_nodes(self) -> list[cluster_pb2.ControlNode]:
        """Return all members, sorted by name."""
        soft = self._driver.soft_state
        matches = self.matches()
        unreachable = self.health.unreachable()
        errors = self.health.errors()
        members = sorted(self._driver.configuration.members, key=lambda member: member.name)
        return [
            cluster_pb2.ControlNode(
                id=f"{member.id:016x}",
                name=member.name,
                raft_address=member.raft_address,
                api_address=member.api_address,
                role=self._role(member.id, soft.leader),
                match_index=matches.get(member.id, 0),
                last_contact_time=_to_time(self._shown_contact(member.id)),
                reachable=member.id not in unreachable,
                error="; ".join(errors.get(member.id, ())),
            )
            for member in members
        ]

    def _shown_contact(self, member_id: MemberId) -> float | None:
        """Return the monotonic time of the last contact, if it says something about the member.

        Followers only contact each other in elections, so an old contact would look like a failure.
        """
        is_quiet = not self._driver.is_ready_leader and member_id != self._driver.soft_state.leader
        if is_quiet and self._transport.is_connected(member_id):
            return None
        return self._transport.last_contact.get(member_id)

    def _role(self, member_id: MemberId, leader: MemberId) -> cluster_pb2.ControlNodeRole.ValueType:
        # First, because the core of a learner has the role FOLLOWER.
        if member_id in self._driver.configuration.learners and member_id != leader:
            return cluster_pb2.CONTROL_NODE_ROLE_LEARNER
        if member_id == self._me.id:
            return _ROLES[self._driver.soft_state.role]
        if member_id == leader:
            return cluster_pb2.CONTROL_NODE_ROLE_LEADER
        return (
            cluster_pb2.CONTROL_NODE_ROLE_UNSPECIFIED
            if leader == NO_MEMBER
            else cluster_pb2.CONTROL_NODE_ROLE_FOLLOWER
        )

    def cluster(self) -> cluster_pb2.Cluster:
        """Return the state of the cluster as this member sees it."""
        core = self._driver.core
        machine = self._replica.machine
        leader = self._driver.leader
        return cluster_pb2.Cluster(
            id=self._cluster_id,
            control_node_id=f"{self._me.id:016x}",
            control_node_name=self._me.name,
            leader_id=f"{leader.id:016x}" if leader else "",
            leader_api_address=leader.api_address if leader else "",
            term=core.term,
            last_index=core.log.last_index,
            commit_index=core.commit,
            applied_index=core.applied_index,
            control_nodes=self.control_nodes(),
            revision=machine.revision,
            sandboxes={
                state.name: count
                for state, count in machine.counts.items()
                if count and state is not SandboxState.DELETED
            },
            nodes=Counter(row.state.name for row in machine.nodes()),
            version=__version__,
            warnings=self.warnings(),
            command_version=machine.command_version,
            leader_time=_to_time(self._driver.leader_change_s) if leader else None,
            list_changes=machine.list_changes,
        )


def _to_time(monotonic_s: float | None) -> timestamp_pb2.Timestamp | None:
    """Convert a monotonic time to a wall-clock timestamp."""
    if monotonic_s is None:
        return None
    proto = timestamp_pb2.Timestamp()
    proto.FromNanoseconds(int((time.time() - (time.monotonic() - monotonic_s)) * 1e9))
    return proto
