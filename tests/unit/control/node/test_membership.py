"""Which members a leader accepts, and which voter it chooses as its successor."""

from unittest.mock import AsyncMock, Mock

import pytest

from prism_contract.errors import WrongStateError
from prism_control.node.membership import Membership
from prism_control.raft.membership.change import ConfigurationChange
from prism_control.raft.membership.configuration import VOTERS_MAX
from prism_control.raft.progress import Progress
from prism_control.raft.types import Configuration, Member
from prism_daemon_base import caller


def member(number: int) -> Member:
    return Member(number, f"n{number}", f"h:{number}", f"a:{number}")


def leader_of(size: int) -> Mock:
    """Return the driver of member 1, which leads. No other member has answered yet."""
    voters = tuple(range(1, size + 1))
    configuration = Configuration(voters=voters, members=tuple(map(member, voters)))
    core = Mock(
        configuration=configuration, config=Mock(id=1, election_ticks=10, command_version=0)
    )
    core.replication.progress = {each: Progress(1) for each in voters}
    return Mock(
        core=core,
        configuration=configuration,
        change_members=AsyncMock(),
        transfer_leadership=AsyncMock(return_value=True),
    )


@pytest.mark.parametrize("alive", [2, 3])
async def test_the_leadership_goes_to_a_voter_that_responds(alive: int) -> None:
    driver = leader_of(3)
    driver.core.replication.progress[alive].record_contact()
    assert await Membership(driver, Mock(), Mock(), "cl").transfer("") == alive


async def test_a_member_of_a_full_cluster_can_change_its_address() -> None:
    driver = leader_of(VOTERS_MAX)
    membership = Membership(driver, Mock(), Mock(machine=Mock(command_version=0)), "cl")
    moved = Member(2, "n2", "new:1", "new:2")
    await membership.join(moved, 0)
    driver.change_members.assert_awaited_once_with(ConfigurationChange(update=(moved,)))
    with pytest.raises(WrongStateError, match="at most"):
        await membership.join(member(VOTERS_MAX + 1), 0)


async def test_a_repeated_removal_spares_a_member_that_has_joined_since_its_first_attempt() -> None:
    driver = leader_of(2)
    membership = Membership(driver, Mock(), Mock(machine=Mock(command_version=0)), "cl")
    await membership.join(member(3), 0)
    driver.configuration = leader_of(3).configuration
    driver.change_members.reset_mock()
    caller.first_attempt_s.set(caller.accept_retry_age("60000"))
    with pytest.raises(WrongStateError, match="was not removed"):
        await membership.remove(member(3).name)
    driver.change_members.assert_not_awaited()
    await membership.remove(member(2).name)
    caller.first_attempt_s.set(caller.accept_retry_age("0"))
    await membership.remove(member(3).name)
    assert driver.change_members.await_count == 2
