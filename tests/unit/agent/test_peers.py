"""How long an agent believes what the leader has said about another agent."""

import asyncio
from dataclasses import dataclass

import pytest

from prism_agent.api.peers import PeerCheck
from prism_contract.errors import NodeLockedOutError, NodeUnreachableError


@dataclass
class Leader:
    answer: bool | None = True
    now_s: float = 0.0
    calls: int = 0

    def __post_init__(self) -> None:
        self.require = PeerCheck(self.ask, lambda: self.now_s).require

    async def ask(self, _: object) -> bool | None:
        self.calls += 1
        await asyncio.sleep(0)  # other calls arrive meanwhile
        return self.answer


async def test_a_removed_node_is_refused_after_five_seconds_and_also_without_a_leader() -> None:
    leader = Leader()
    await leader.require(["a"], "1")
    leader.answer = False
    leader.now_s = 4.9
    await leader.require(["a"], "1")
    assert leader.calls == 1
    for leader.answer, leader.now_s in ((False, 5.0), (None, 100.0)):
        with pytest.raises(NodeLockedOutError):
            await leader.require(["a"], "1")


async def test_without_a_leader_only_known_certificates_can_read() -> None:
    leader = Leader()
    await leader.require(["a"], "1")
    leader.answer = None
    leader.now_s = 3600.0
    await leader.require(["a"], "1")
    for name, admission in (("b", "1"), ("a", "2")):
        with pytest.raises(NodeUnreachableError):
            await leader.require([name], admission)
    leader.answer = True
    await leader.require(["b"], "1")


async def test_concurrent_calls_share_one_unanswered_request() -> None:
    leader = Leader(answer=None)
    calls = (leader.require(["a"], "1") for _ in range(5))
    errors = await asyncio.gather(*calls, return_exceptions=True)
    assert all(isinstance(each, NodeUnreachableError) for each in errors)
    assert leader.calls == 1
