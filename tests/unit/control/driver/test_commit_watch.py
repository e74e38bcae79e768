"""New entries go to as few followers as a commit needs, and to all if it takes too long."""

import asyncio

from prism_control.driver.commit_watch import CommitWatch
from prism_control.raft.types import (
    AppendRequest,
    Heartbeat,
    Message,
)
from tests.unit.control.raft.harness import accept, handle_all, sent, settled_leader


class Leader:
    """The core of member 1, which leads a cluster of three, with its CommitWatch."""

    def __init__(self) -> None:
        self.core = settled_leader()
        self.woken = asyncio.Event()
        self.watch = CommitWatch(self.core, self.woken.set)

    def propose(self) -> list[int]:
        """Propose an entry; return the followers that get it."""
        self.core.propose([b"x"])
        self.watch.start()
        return [each.receiver for each in sent(handle_all(self.core), AppendRequest)]

    async def next_messages(self) -> list[Message]:
        """Wait until the watch wakes the driver; return what the core sends then."""
        await self.woken.wait()
        self.woken.clear()
        return handle_all(self.core)


async def test_entry_not_committed_in_time_is_sent_to_all_followers() -> None:
    leader = Leader()
    assert leader.propose() == [2]
    assert sent(await leader.next_messages(), AppendRequest, 3)

    # The follower that answered gets the next entry first.
    accept(leader.core, 3, leader.core.log.last_index)
    handle_all(leader.core)
    assert leader.propose() == [3]
    leader.watch.close()


async def test_announcement_gives_all_followers_the_entries_and_the_commit_index() -> None:
    leader = Leader()
    leader.propose()
    index = leader.core.log.last_index
    accept(leader.core, 2, index)
    handle_all(leader.core)
    leader.watch.announce()
    found = await leader.next_messages()
    commits = {m.receiver: m.commit for m in found if isinstance(m, Heartbeat | AppendRequest)}
    assert commits == {2: index, 3: index}
    leader.watch.close()
