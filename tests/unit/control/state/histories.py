"""Commands that start and delete sandboxes with histories."""

from prism_control.state import commands as c
from prism_control.state.histories import ResumeHistory
from prism_control.state.logs import LogRow
from prism_control.state.model import ObservedState
from prism_control.state.nodes import SNAPSHOTS_LABEL
from prism_control.state.objects import Kind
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


def running(version: int = c.DETACHES_VERSION) -> Driver:
    """Return a state in which s1 runs on n1, whose log goes to n2."""
    state = Driver()
    state.run(c.RaiseVersion(version), register(labels=((SNAPSHOTS_LABEL, ""),)), register("n2"))
    start(state, "s1")
    return state


def wake_on_n3(state: Driver, *, is_replicated: bool) -> None:
    """Let s1 recover from its step 5. Its first log is on n1 and n2, and its second on n3."""
    (stream,) = state.machine.histories.rows["s1"].streams
    step = state.save(
        "snapshot://s1-step-5",
        kind=Kind.STEP,
        sandbox_id="s1",
        stream=stream.id,
        log_id=stream.log_id,
    )
    state.run(c.LoseNode("n1", "i1", 0), register("n3", labels=((SNAPSHOTS_LABEL, ""),)))
    state.place("s1", "n3")
    ends = ((stream.id, 5),)
    epoch = state.sandbox().epoch
    state.run(ResumeHistory("s1", epoch, ends, 5, step.reference, is_replicated=is_replicated))


def delete(state: Driver, key: str) -> None:
    state.run(c.DeleteSandbox("", b"", key))
    state.report(ObservedState.DELETED, key)


def first_log(state: Driver) -> LogRow:
    return next(iter(state.machine.histories.logs.rows.values()))
