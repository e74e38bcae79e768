"""Nodes become SUSPECT, LOST and READY in time, and not because the leader was stalled."""

from __future__ import annotations

from prism_control.scheduler.liveness import Liveness, LivenessConfig
from prism_control.state import commands as c
from tests.rigs.state_builders import Driver, register

WALL = 1_700_000_000_000
LOSE_MS = 15_000 + 1500 + 2000


class Leader:
    """A leader with a state machine and the nodes n1, n2, …; times are monotonic milliseconds."""

    def __init__(self, nodes: int = 1) -> None:
        self.driver = Driver()
        self.driver.run(*(register(f"n{k + 1}") for k in range(nodes)))
        self.take_over(0)

    def take_over(self, now_ms: int) -> None:
        self.now_ms = now_ms
        self.liveness = Liveness(self.driver.machine.nodes(), now_ms)

    def commit(self, *commands: c.Command) -> None:
        self.driver.run(*commands)
        self.liveness.observe(self.driver.events, self.now_ms)

    def until(self, now_ms: int, *, heartbeats: tuple[str, ...] = ()) -> list[c.Command]:
        """Tick every 500 ms until `now_ms`; commit and return the commands.

        The nodes in `heartbeats` send a heartbeat before each tick.
        """
        decided: list[c.Command] = []
        while self.now_ms < now_ms:
            self.now_ms += 500
            for node in heartbeats:
                self.liveness.record_heartbeat(node, "i1", self.now_ms)
            commands = self.liveness.tick(self.now_ms, WALL + self.now_ms)
            self.commit(*commands)
            decided += commands
        return decided


def test_a_silent_node_becomes_suspect_and_then_lost():
    leader = Leader()
    assert leader.until(2500) == []
    assert leader.until(3000) == [c.SuspectNode("n1", "i1", WALL)]
    assert leader.until(LOSE_MS - 500) == []
    assert leader.until(LOSE_MS) == [c.LoseNode("n1", "i1", WALL)]
    assert leader.until(LOSE_MS + 60_000) == []
    assert leader.liveness.silence_ms("n1", leader.now_ms) is None


def test_a_new_leader_waits_a_whole_lease_before_it_declares_a_node_lost():
    leader = Leader(2)
    leader.until(3000, heartbeats=("n2",))
    seen_ms = leader.driver.machine.node("n1").last_seen_ms
    leader.take_over(1_000_000)
    assert leader.until(1_000_000 + LOSE_MS - 500, heartbeats=("n2",)) == []
    assert leader.until(1_000_000 + LOSE_MS, heartbeats=("n2",)) == [
        c.LoseNode("n1", "i1", seen_ms)
    ]


def test_a_stall_of_the_leader_does_not_count_as_silence():
    leader = Leader()
    leader.until(1000, heartbeats=("n1",))
    leader.now_ms = 100_000  # the process was suspended; heartbeats are queued in the socket
    assert leader.until(101_500) == []
    assert leader.until(130_000) != []


def test_only_heartbeats_of_the_registered_agent_count():
    leader = Leader()
    assert not leader.liveness.record_heartbeat("n9", "i1", 0)
    leader.until(LOSE_MS)
    assert not leader.liveness.record_heartbeat("n1", "i1", LOSE_MS)
    leader.commit(register(incarnation="i2"))
    assert leader.until(LOSE_MS + 2500) == [], "the registration counts as a heartbeat"
    assert not leader.liveness.record_heartbeat("n1", "i1", leader.now_ms)
    assert leader.liveness.record_heartbeat("n1", "i2", leader.now_ms)


def test_the_heartbeat_interval_and_the_lease_grow_with_the_number_of_agents():
    config = LivenessConfig()
    assert [config.heartbeat_ms(agents) for agents in (1, 500, 9000)] == [1000, 5000, 10_000]
    assert [config.lease_ms(each) for each in (1000, 5000)] == [15_000, 30_000]


def test_the_lease_in_the_nodes_row_counts():
    leader = Leader(0)
    leader.commit(register(lease_ms=60_000, heartbeat_ms=10_000))
    assert leader.until(29_500) == []
    assert leader.until(67_500) == [c.SuspectNode("n1", "i1", WALL)]
    assert leader.until(68_000) == [c.LoseNode("n1", "i1", WALL)]


def test_a_lease_is_not_renewed_after_the_loss_was_proposed():
    """The commit may take long, and then the sandboxes are started on another node."""
    leader = Leader()
    leader.until(LOSE_MS - 500)
    leader.now_ms = LOSE_MS
    (lose,) = leader.liveness.tick(LOSE_MS, WALL + LOSE_MS)
    assert isinstance(lose, c.LoseNode)
    assert not leader.liveness.record_heartbeat("n1", "i1", LOSE_MS + 10)
    leader.commit(lose)
    assert leader.liveness.silence_ms("n1", LOSE_MS + 20) is None


def test_no_loss_is_proposed_after_a_registration_started():
    """Otherwise both would be committed, and the agent would have a lease on a LOST node."""
    leader = Leader()
    leader.until(LOSE_MS - 500)
    leader.liveness.registration_started("n1")
    leader.liveness.registration_started("n1")
    leader.liveness.registration_ended("n1")
    assert leader.until(4 * LOSE_MS) == [], "one registration still waits"
    # It was not committed, so the count of the silence continues where it has paused.
    leader.liveness.registration_ended("n1")
    assert leader.liveness.tick(4 * LOSE_MS + 400, WALL) == []
    now_ms = 4 * LOSE_MS + 500
    assert [type(each) for each in leader.liveness.tick(now_ms, WALL)] == [c.LoseNode]
    # If the loss was proposed first, heartbeats are refused until the registration is committed.
    leader.liveness.registration_started("n1")
    assert not leader.liveness.record_heartbeat("n1", "i1", now_ms)


def test_a_registration_also_delays_a_loss_that_is_due_already():
    """One tick proposes a limited number of commands, and a proposal may be repeated."""
    leader = Leader()
    leader.until(LOSE_MS - 500)
    assert leader.liveness.tick(LOSE_MS, WALL), "this proposal is lost"
    leader.now_ms = LOSE_MS
    leader.liveness.registration_started("n1")
    assert leader.until(2 * LOSE_MS) == []


def test_a_held_node_is_suspect_and_is_lost_a_whole_lease_after_two_minutes():
    leader = Leader()
    assert leader.liveness.hold("n1", "another", 0) is None
    decided = []
    for now_ms in range(10_000, 120_001, 10_000):
        decided += leader.until(now_ms)
        assert leader.liveness.hold("n1", "i1", now_ms) == 15_000
    assert decided == [c.SuspectNode("n1", "i1", WALL)]
    assert leader.until(120_000 + LOSE_MS - 500) == []
    assert leader.liveness.hold("n1", "i1", leader.now_ms) is None
    assert leader.until(120_000 + LOSE_MS) == [c.LoseNode("n1", "i1", WALL)]


def test_a_hold_does_not_postpone_the_loss_after_a_later_heartbeat():
    leader = Leader()
    leader.until(10_000)
    leader.liveness.hold("n1", "i1", 10_000)
    leader.until(11_000, heartbeats=("n1",))
    assert isinstance(leader.until(11_000 + LOSE_MS)[-1], c.LoseNode)


def test_a_node_whose_loss_is_proposed_cannot_be_held():
    leader = Leader()
    leader.until(LOSE_MS - 500)
    assert leader.liveness.tick(LOSE_MS, WALL)
    assert leader.liveness.hold("n1", "i1", LOSE_MS) is None
