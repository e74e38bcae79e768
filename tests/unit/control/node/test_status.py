"""What a control node says about the members of its cluster."""

from unittest import mock

from prism.cluster.v1 import cluster_pb2

from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.node.status import NodeStatus
from prism_control.raft.types import Configuration, Member, Role, SoftState


def test_a_learner_does_not_call_itself_a_follower() -> None:
    leader, me = (Member(n, f"n{n}", f"h:{n}", f"a:{n}") for n in (1, 2))
    driver = mock.Mock(
        configuration=Configuration(voters=(1,), learners=(2,), members=(leader, me)),
        soft_state=SoftState(Role.FOLLOWER, leader.id, 1),
        is_ready_leader=False,
    )
    driver.core.replication = None
    transport = mock.Mock(last_contact={})
    health = mock.Mock(unreachable=dict, errors=dict)
    status = NodeStatus(me, "cl", driver, transport, health, mock.Mock(), lambda: True, mock.Mock())
    assert [each.role for each in status.control_nodes()] == [
        cluster_pb2.CONTROL_NODE_ROLE_LEADER,
        cluster_pb2.CONTROL_NODE_ROLE_LEARNER,
    ]


def test_an_unreachable_learner_does_not_reduce_the_tolerated_failures() -> None:
    members = tuple(Member(n, f"n{n}", f"h:{n}", f"a:{n}") for n in (1, 2, 3, 4))
    driver = mock.Mock(
        configuration=Configuration(voters=(1, 2, 3), learners=(4,), members=members),
        leader=members[0],
        disk_full=False,
        stalled=False,
    )
    health = mock.Mock(unreachable=lambda: {4: "why"}, errors=lambda: {4: ["why"]})
    status = NodeStatus(
        members[0], "cl", driver, mock.Mock(), health, mock.Mock(), lambda: True, SecretCipher()
    )
    warning, reason = status.warnings()
    assert reason == "why"
    assert warning.startswith("unreachable: n4; 1 more control nodes can fail")
