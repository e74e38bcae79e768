"""The members agree on a command version before they use new commands."""

from dataclasses import replace

from prism_control.node.membership import common_version
from prism_control.raft.types import Configuration, HeartbeatReply, Member
from tests.unit.control.raft.test_reads import settled_leader

MEMBERS = tuple(Member(n, f"n{n}", f"n{n}:4200", f"n{n}:8008") for n in (1, 2, 3))


def test_common_version_is_the_lowest_of_all_members() -> None:
    core = settled_leader(Configuration(voters=(1, 2, 3), members=MEMBERS))
    core.config = replace(core.config, command_version=3)
    core.step(HeartbeatReply(2, 1, core.term, 0, 4))
    assert common_version(core) == 0  # n3 has not answered yet
    core.step(HeartbeatReply(3, 1, core.term, 0, 2))
    assert common_version(core) == 2
    core.step(HeartbeatReply(3, 1, core.term, 0, 4))
    assert common_version(core) == 3  # that of the leader
