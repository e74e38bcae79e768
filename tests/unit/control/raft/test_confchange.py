"""Calculation of the next configuration: §6, thesis 4.3."""

from __future__ import annotations

import pytest

from prism_control.raft.errors import InvalidRequestError
from prism_control.raft.membership.change import ConfigurationChange, begin
from prism_control.raft.types import Configuration, Member


def member(id_: int, address: str = "") -> Member:
    return Member(id_, f"n{id_}", address or f"h{id_}:1", "")


BEFORE = Configuration((1, 2, 3), (), (4,), tuple(map(member, (1, 2, 3, 4))))


def test_addresses_change_without_a_joint_configuration() -> None:
    after = begin(BEFORE, ConfigurationChange(update=(member(2, "new:1"),)))
    assert not after.is_joint
    assert after.members[1] == member(2, "new:1")


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (ConfigurationChange(), "change is empty"),
        (ConfigurationChange(add=(member(3),)), "already the id of a member"),
        (ConfigurationChange(add=(member(0),)), "is 0 or"),
        (ConfigurationChange(update=(member(9),)), "is not a member"),
        (ConfigurationChange(remove=(9,)), "is not a member"),
        (ConfigurationChange(promote=(1,)), "is not a learner"),
        (ConfigurationChange(promote=(9,), add=(member(9),)), "a member twice"),
        (ConfigurationChange(promote=(4,), remove=(4,)), "a member twice"),
        (ConfigurationChange(remove=(1, 2, 3)), "remove the last voter"),
    ],
)
def test_an_invalid_change_is_refused(change: ConfigurationChange, reason: str) -> None:
    with pytest.raises(InvalidRequestError, match=reason):
        begin(BEFORE, change)
