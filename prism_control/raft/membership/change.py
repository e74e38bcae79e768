"""Calculation of the next configuration (§6, thesis 4.3); pure functions.

Every change of the voters uses a joint configuration, even if only one voter changes, because this
mechanism covers all cases. Learners and addresses do not affect majorities, so a change of these
needs only one entry.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from prism_control.raft.errors import InvalidRequestError
from prism_control.raft.types import Configuration

if TYPE_CHECKING:
    from collections.abc import Iterable

    from prism_control.raft.types import Member, MemberId


@dataclass(frozen=True, slots=True)
class ConfigurationChange:
    """A membership change. All its parts take effect together.

    Attributes:
        add: New members. They start as learners (thesis 4.2.1). Each needs an id that was never
            used in this cluster: a member that lost its disk has forgotten its votes, and must
            return under a new id.
        update: Members with a new name or new addresses.
        promote: Learners that become voters.
        remove: Voters or learners to remove.
    """

    add: tuple[Member, ...] = ()
    update: tuple[Member, ...] = ()
    promote: tuple[MemberId, ...] = ()
    remove: tuple[MemberId, ...] = ()


def begin(configuration: Configuration, change: ConfigurationChange) -> Configuration:
    """Return the next configuration: a joint one if the voters change, otherwise the final one.

    Raises:
        InvalidRequestError: The change is not valid for `configuration`, or `configuration` is a
            joint one.
    """
    _check(configuration, change)
    added = {member.id for member in change.add}
    promoted = set(change.promote)
    removed = set(change.remove)
    voters = tuple(sorted({*configuration.voters, *promoted} - removed))
    learners = tuple(sorted({*configuration.learners, *added} - promoted - removed))
    if not voters:
        raise InvalidRequestError("the change would remove the last voter")
    outgoing = () if voters == tuple(sorted(configuration.voters)) else configuration.voters
    after = Configuration(voters, outgoing, learners)
    members = {m.id: m for m in (*configuration.members, *change.update, *change.add)}
    return Configuration(voters, outgoing, learners, _members(members.values(), after))


def leave(configuration: Configuration) -> Configuration:
    """Return the configuration that follows a joint configuration."""
    after = Configuration(configuration.voters, (), configuration.learners)
    members = _members(configuration.members, after)
    return Configuration(after.voters, (), after.learners, members)


def _check(configuration: Configuration, change: ConfigurationChange) -> None:
    ids = configuration.ids()
    named = [m.id for m in (*change.add, *change.update)] + [*change.promote, *change.remove]
    if configuration.is_joint:
        raise InvalidRequestError("another membership change is in progress")
    if not named:
        raise InvalidRequestError("the membership change is empty")
    if len(set(named)) < len(named):
        raise InvalidRequestError("the membership change lists a member twice")
    for member in change.add:
        if member.id <= 0 or member.id in ids:
            raise InvalidRequestError(f"{member.id:016x} is 0 or already the id of a member")
    for id_ in (*(m.id for m in change.update), *change.remove):
        if id_ not in ids:
            raise InvalidRequestError(f"{id_:016x} is not a member")
    for id_ in change.promote:
        if id_ not in configuration.learners:
            raise InvalidRequestError(f"{id_:016x} is not a learner")


def _members(members: Iterable[Member], configuration: Configuration) -> tuple[Member, ...]:
    ids = configuration.ids()
    return tuple(sorted((m for m in members if m.id in ids), key=lambda m: m.id))
