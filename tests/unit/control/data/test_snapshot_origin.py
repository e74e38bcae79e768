"""What a snapshot says about the start of its sandbox."""

import pytest
from msgspec.structs import replace
from prism.snapshot.v1 import snapshot_pb2

from prism_control.data.snapshots.saving import _set_origin
from prism_control.state.model import Recovery
from tests.rigs.state_builders import Driver, create


@pytest.mark.parametrize(
    ("recovery", "parent"),
    [
        (None, "sb-1-step-2"),
        (Recovery(image="host"), ""),
        (Recovery(image="snapshot://prepared"), "prepared"),
    ],
)
def test_a_recovery_does_not_change_the_parent(recovery: Recovery | None, parent: str) -> None:
    driver = Driver()
    driver.run(create("sb-1"))
    row = driver.sandbox("sb-1")
    row = replace(row, spec=replace(row.spec, image="snapshot://sb-1-step-2"), recovery=recovery)
    snapshot = snapshot_pb2.Snapshot()
    _set_origin(driver.machine, row, snapshot)
    assert snapshot.parent == parent
