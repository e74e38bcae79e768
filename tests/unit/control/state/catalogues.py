"""A state with a catalogue of images and snapshots."""

from prism_control.state.catalogue import Status
from prism_control.state.objects import SavedRow
from tests.rigs.state_builders import Driver, register


class State(Driver):
    """A state with the node n1."""

    def __init__(self) -> None:
        super().__init__()
        self.run(register())

    def status(self, row: SavedRow) -> Status:
        return self.machine.catalogue.status(row.reference)

    def live(self) -> list[str]:
        return list(self.machine.catalogue.rows)
