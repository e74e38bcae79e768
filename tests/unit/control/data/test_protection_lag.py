"""Why the steps of a history have no second replica."""

from prism.agent.v1.steps_pb2 import StreamSummary

from prism_control.data.histories.protection import lag_of_history
from prism_control.state import commands as c
from tests.rigs.state_builders import Driver, register
from tests.unit.control.state.histories import start


def reason_of(state: Driver) -> str:
    history = state.machine.histories.rows["sb-1"]
    lag = lag_of_history(
        state.machine, history, dict.fromkeys(history.streams, StreamSummary(steps=1))
    )
    assert lag is not None
    return lag.reason


def test_no_new_replica_is_announced_while_no_node_can_take_one() -> None:
    state = Driver()
    state.run(register("n1"), register("n2"))
    start(state, "sb-1")
    state.run(c.LoseNode("n1", "i1", 0))
    assert reason_of(state) == "node name-n1 does not answer"
    state.run(register("n3"))
    assert reason_of(state) == "a new replica is being made"
