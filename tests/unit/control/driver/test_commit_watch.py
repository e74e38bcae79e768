"""New entries go to as few followers as a commit needs, and to all if it takes too long."""

import asyncio
import random
from collections.abc import Iterable

import pytest

from prism_control.driver.commit_watch import CommitWatch
from prism_control.raft.config import CoreConfig
from prism_control.raft.core import Core
from prism_control.raft.membership.configuration import bootstrap
from prism_control.raft.types import (
    AppendReply,
    AppendRequest,
    Configuration,
    Heartbeat,
    Member,
    Message,
    SnapshotMeta,
    VoteReply,
    VoteRequest,
)


class Leader:
    """The core of member 1, which leads a cluster of three, with its CommitWatch."""

    def __init__(self) -> None:
        members = tuple(Member(n, f"n{n}", f"h:{n}", f"a:{n}") for n in (1, 2, 3))
        hard_state, first = bootstrap(Configuration((1, 2, 3), members=members))
        self.core = Core(
            CoreConfig(1, 4, 1), random.Random(1), hard_state, SnapshotMeta(), (first,)
        )
        while self.core.replication is None:
            self.core.tick()
            for request in [m for m in self.run() if isinstance(m, VoteRequest)]:
                term = request.term
                self.core.step(VoteReply(2, 1, term, pre_vote=request.pre_vote, granted=True))
        self.run()
        self.acknowledge(self.core.log.last_index)
        self.run()
        self.wakeups = 0
        self.watch = CommitWatch(self.core, self.wake)

    def wake(self) -> None:
        self.wakeups += 1

    def run(self) -> Iterable[Message]:
        """Process each Ready of the core; return the messages that it sends."""
        sent: list[Message] = []
        while (ready := self.core.take_ready()) is not None:
            self.core.persisted(ready)
            if ready.committed:
                self.core.applied(ready.committed[-1].index)
            sent += [*ready.messages_now, *ready.messages_after_persist]
        return sent

    def acknowledge(self, index: int, *followers: int) -> None:
        """Acknowledge the log up to `index`, from the given followers or from both."""
        for follower in followers or (2, 3):
            self.core.step(AppendReply(follower, 1, self.core.term, False, index, 0, 0))

    def propose(self) -> dict[int, list[int]]:
        """Propose an entry; return the indexes sent to each follower."""
        self.core.propose([b"x"])
        self.watch.start()
        return self.take_appends()

    def take_appends(self) -> dict[int, list[int]]:
        """Return the indexes that are sent to each follower now."""
        appends = [m for m in self.run() if isinstance(m, AppendRequest)]
        return {m.receiver: [entry.index for entry in m.entries] for m in appends}


async def until_idle(leader: Leader) -> None:
    """Wait until no check is scheduled any more."""
    async with asyncio.timeout(30):
        while leader.watch.is_active:  # noqa: ASYNC110
            await asyncio.sleep(0.001)


@pytest.fixture
def leader() -> Leader:
    return Leader()


async def test_entry_committed_in_time_is_sent_to_one_follower(leader: Leader) -> None:
    index = leader.core.log.last_index + 1
    assert leader.propose() == {2: [index]}
    leader.acknowledge(index, 2)
    leader.run()
    assert leader.core.commit == index
    await until_idle(leader)
    assert leader.wakeups == 0


async def test_entry_not_committed_in_time_is_sent_to_all_followers(leader: Leader) -> None:
    index = leader.core.log.last_index + 1
    assert leader.propose() == {2: [index]}
    async with asyncio.timeout(30):
        while not leader.wakeups:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
    assert leader.take_appends() == {3: [index]}
    leader.acknowledge(index, 3)
    leader.run()
    assert leader.core.commit == index
    await until_idle(leader)
    # The follower that answered gets the next entry first.
    assert leader.propose() == {3: [index + 1]}
    leader.watch.close()


async def test_former_leader_stops_checking(leader: Leader) -> None:
    leader.propose()
    leader.core.step(Heartbeat(2, 1, leader.core.term + 1, 0, 0))
    await until_idle(leader)
    assert leader.wakeups == 0


async def test_announcement_gives_all_followers_the_entries_and_the_commit_index(
    leader: Leader,
) -> None:
    index = leader.core.log.last_index + 1
    leader.propose()
    leader.acknowledge(index, 2)
    leader.run()
    await until_idle(leader)
    for count in (1, 2):
        leader.watch.announce()
        leader.watch.announce()
        async with asyncio.timeout(30):
            while leader.wakeups < count:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
        if count == 1:
            found = leader.run()
            commits = {
                m.receiver: m.commit for m in found if isinstance(m, Heartbeat | AppendRequest)
            }
            assert commits == {2: index, 3: index}
    assert leader.wakeups == 2
