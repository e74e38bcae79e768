"""Commands that start and delete sandboxes with histories."""

from prism_control.state import commands as c
from prism_control.state.logs import LogRow
from prism_control.state.model import ObservedState
from prism_control.state.specs import OnNodeLoss
from tests.rigs.state_builders import Driver, create, register


def start(state: Driver, key: str, **options: object) -> None:
    state.run(create(key, on_node_loss=OnNodeLoss.RESTORE, history_ms=1000, **options))
    state.place(key)
    state.report(ObservedState.READY, key)


def three_nodes() -> Driver:
    """Return a state in which sb-1 runs on n1, whose log goes to n2. n3 has nothing."""
    driver = Driver()
    driver.run(register("n1"), register("n2"))
    start(driver, "sb-1")
    driver.run(register("n3"))
    return driver


def delete(state: Driver, key: str) -> None:
    state.run(c.DeleteSandbox("", b"", key))
    state.report(ObservedState.DELETED, key)


def first_log(state: Driver) -> LogRow:
    return next(iter(state.machine.histories.logs.rows.values()))
