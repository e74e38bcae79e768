"""States in which a volume moves between two nodes."""

from __future__ import annotations

from prism_control.state import commands as c
from prism_control.state.model import ObservedState
from prism_control.state.model import SandboxState as S
from prism_control.state.moves import BeginMove, MoveRow
from prism_control.state.results import Applied
from prism_control.state.specs import VolumeMount
from tests.rigs.state_builders import MIB, WITH_VOLUMES, Driver, register

DATA = (VolumeMount("data", "/data", size_bytes=MIB),)
MOVE = MoveRow("m1", "n1", "n2", ("s1",), ("data",))


def two_nodes() -> Driver:
    driver = Driver()
    driver.run(register("n1", runtimes=WITH_VOLUMES), register("n2", runtimes=WITH_VOLUMES))
    return driver


def moving(*, is_drained: bool = False) -> Driver:
    """Return a cluster in which the stopped sandbox s1 and its volume are on their way to n2."""
    driver = two_nodes()
    driver.create_in_state(S.STOPPED, volumes=DATA)
    if is_drained:
        driver.run(c.DrainNode("n1"))
    assert driver.run_one(BeginMove(MOVE)) == Applied()
    return driver


def delete(driver: Driver, sandbox_id: str) -> None:
    driver.run(c.DeleteSandbox("", b"", sandbox_id))
    driver.report(ObservedState.DELETED, sandbox_id)
