"""The remaining quota for the steps of a node."""

from unittest.mock import Mock

from prism_agent.sandboxes.history.histories import Histories


def test_a_node_does_not_use_room_twice_because_the_leader_is_late() -> None:
    histories = Histories(Mock(), Mock(), Mock(), Mock(), Mock(), Mock())
    histories.set_quota_left({"p": 100})
    histories.quota_left["p"] -= 70
    for room_bytes in (99, 29):  # another node has used a byte; then the leader knows of both
        histories.set_quota_left({"p": room_bytes})
        assert histories.quota_left == {"p": 29}
