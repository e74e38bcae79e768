"""Which machines may enter the cluster: join tokens, and the agents that have used them.

See `state.commands` before you change a command, and `state.model` before you change a row.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from prism_control.state.node_groups import InstanceRow
from prism_control.state.results import Applied, RefusalKind, Refused

#: The admission id in the certificates of node-group machines. It is valid as long as the
#: machine belongs to the group, so these machines need no `Admission` rows. A renewal appends an
#: id. When the machine has registered with the renewed certificate, its first certificate, which
#: others may have seen, becomes invalid.
GROUP_ADMISSION: Final = "group"
#: An agent that has joined must register within this time. Until then, operators do not see it.
REGISTRATION_TIMEOUT_MS: Final = 600_000
#: Maximum number of valid join tokens, and of agents that have joined but not registered.
JOIN_TOKENS_MAX: Final = 1000


class JoinToken(Struct, frozen=True, array_like=True, gc=False):
    """A token that permits machines to join the cluster.

    Attributes:
        digest: SHA-256 of the secret.
        is_for_control: It admits control nodes instead of agents.
        expire_ms: When it expires; 0 means never.
        member: Name of the control node that has created the token for its own machine. Such a
            token admits only one agent.
        address: If set, the token has no secret, and admits the control node at this Raft address.
        authority: Fingerprint of the cluster's certificate authority. The token becomes invalid
            when the authority is replaced.
        used_by: With `member`: the admission of the agent that has used it.
    """

    digest: bytes
    is_for_control: bool = False
    expire_ms: int = 0
    member: str = ""
    address: str = ""
    authority: str = ""
    used_by: str = ""

    def is_expired(self, now_ms: float) -> bool:
        """Return whether the token has expired."""
        return 0 < self.expire_ms <= now_ms


class Admission(Struct, frozen=True, array_like=True, gc=False):
    """A record that binds a node name to the id that its certificates must contain.

    Attributes:
        name: Name of the node.
        id: The certificates must contain it. Empty: the node was removed, and none is valid.
        token: Digest of the token with which the agent has joined.
        authority: Fingerprint of the authority that has signed its certificate.
        register_ms: Deadline for the agent's registration; 0 means that the agent has registered.
        was_locked_out: A node of this name was removed. If the agent does not register, the name
            is locked again.
    """

    name: str
    id: str = ""
    token: bytes = b""
    authority: str = ""
    register_ms: int = 0
    was_locked_out: bool = False


class PutJoinToken(Struct, frozen=True, array_like=True, gc=False, tag=70):
    """Adds a join token, replacing the same member's token. Result: Applied, or Refused.

    Attributes:
        wall_ms: The leader's clock, by which join tokens expire; 0 means the time of the cluster.
            That time stays ahead after a clock has been too fast.
    """

    token: JoinToken
    wall_ms: int = 0


class RemoveJoinTokens(Struct, frozen=True, array_like=True, gc=False, tag=71):
    """Removes join tokens by their digests. Result: Applied."""

    digests: tuple[bytes, ...]


class AdmitAgent(Struct, frozen=True, array_like=True, gc=False, tag=72):
    """Admits an agent with a join token and reserves its node name. Result: Applied, or Refused.

    Attributes:
        wall_ms: As in `PutJoinToken`.
    """

    admission: Admission
    wall_ms: int = 0


class JoinTable:
    """The join tokens by digest, and the admissions by name. Only commands may change them."""

    def __init__(self) -> None:
        self.tokens: dict[bytes, JoinToken] = {}
        self.admissions: dict[str, Admission] = {}

    def find(
        self, digest: bytes, authority: str, now_ms: float, *, is_for_control: bool
    ) -> JoinToken | None:
        """Return the token with this digest, if it is valid for this kind of machine and CA."""
        token = self.tokens.get(digest)
        if token is None or (token.is_for_control, token.authority) != (is_for_control, authority):
            return None
        return None if token.is_expired(now_ms) else token

    def admits(
        self, name: str, admission: str, instances: Mapping[str, InstanceRow], now_ms: int
    ) -> bool:
        """Return whether a certificate for the name of a node is still valid.

        Args:
            name: The name of the node.
            admission: The admission in the certificate; empty if an operator has issued the
                certificate.
            instances: The machines of node groups, by name.
            now_ms: The time of the cluster.
        """
        known = self.admissions.get(name)
        if known is not None:
            return bool(known.id) and known.id == admission and not 0 < known.register_ms <= now_ms
        if admission.startswith(GROUP_ADMISSION):
            return name in instances and instances[name].admission in ("", admission)
        return not admission

    def record_registration(self, name: str) -> None:
        """Record that an agent has registered, so that operators see it."""
        known = self.admissions.get(name)
        if known is not None and known.register_ms:
            self.admissions[name] = replace(known, register_ms=0)

    def _unregistered(self) -> list[Admission]:
        return [each for each in self.admissions.values() if each.register_ms]

    def _withdraw(self, admission: Admission) -> None:
        """Remove the admission of an agent that has not registered."""
        if admission.was_locked_out:
            self.admissions[admission.name] = Admission(admission.name)
        else:
            del self.admissions[admission.name]

    def put(self, command: PutJoinToken, now_ms: int) -> Applied | Refused:
        """Add a token, and remove those that have expired or that it replaces."""
        new = command.token
        if new.digest in self.tokens:
            return Applied()
        for old in list(self.tokens.values()):
            if old.is_expired(command.wall_ms or now_ms) or (
                new.member and old.member == new.member
            ):
                del self.tokens[old.digest]
        if len(self.tokens) >= JOIN_TOKENS_MAX and not new.member:
            text = f"there are already {JOIN_TOKENS_MAX} join tokens: run `prismctl invite revoke`"
            return Refused(RefusalKind.WRONG_STATE, text)
        self.tokens[new.digest] = new
        return Applied()

    def remove(self, command: RemoveJoinTokens) -> Applied:
        """Remove tokens, and the agents that have used them but have not registered."""
        for digest in command.digests:
            self.tokens.pop(digest, None)
        for each in self._unregistered():
            if each.token in command.digests:
                self._withdraw(each)
        return Applied()

    def admit(
        self, command: AdmitAgent, now_ms: int, *, is_taken: bool, is_lost: bool
    ) -> Applied | Refused:
        """Give a name to an agent.

        Args:
            command: The admission to add.
            now_ms: The time of the cluster.
            is_taken: The cluster has a node or a machine of this name.
            is_lost: That node is LOST.
        """
        new = command.admission
        token = self.find(new.token, new.authority, command.wall_ms or now_ms, is_for_control=False)
        if token is None or token.used_by not in ("", new.id):
            text = "the join token is not valid any more: get another one with `prismctl invite`"
            return Refused(RefusalKind.WRONG_STATE, text, "token")
        known = self.admissions.get(new.name)
        if known is not None and known.id == new.id and not 0 < known.register_ms <= now_ms:
            return Applied()
        # A certificate of an earlier authority is no longer valid, so its node may get a new one.
        is_outdated = known is not None and known.authority != new.authority
        # A control node that has lost its disk starts a new agent with the old name.
        is_own = is_lost and token.member == new.name
        if is_taken and not is_own and not (is_outdated and (is_lost or token.member)):
            return Refused(
                RefusalKind.ALREADY_EXISTS,
                f"the cluster already has a node {new.name}: use another --name, or remove it "
                f"first with `prismctl node rm {new.name}`",
                "name",
            )
        for each in self._unregistered():
            if each.register_ms <= now_ms:
                self._withdraw(each)
        if len(self._unregistered()) >= JOIN_TOKENS_MAX:
            text = f"{JOIN_TOKENS_MAX} agents have joined, but not registered: try again later"
            return Refused(RefusalKind.WRONG_STATE, text)
        if token.member:
            self.tokens[token.digest] = replace(token, used_by=new.id)
        self.admissions[new.name] = replace(
            new,
            register_ms=now_ms + REGISTRATION_TIMEOUT_MS,
            was_locked_out=known is not None and (known.was_locked_out or not known.id),
        )
        return Applied()

    def lock_out(self, name: str) -> None:
        """Refuse all certificates for a name, and the token with which its agent has joined."""
        known = self.admissions.get(name)
        if known is not None:
            self.remove(RemoveJoinTokens((known.token,)))
        self.admissions[name] = Admission(name)


def locked_out_message(name: str) -> str:
    """Return the error message for an agent whose node was removed from the cluster."""
    return (
        f"the node {name} was removed from this cluster, so its certificate is not valid any more: "
        "to add the machine again, get a command with `prismctl invite agent`"
    )
