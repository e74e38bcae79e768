"""Makes records for a journal, and reads its file."""

import contextlib
from pathlib import Path

from prism_agent.reconciler.model import Desired, Phase, WantedSandbox
from prism_agent.storage.journal import Journal
from prism_agent.storage.record import Record


def make_record(sandbox_id: str = "sb-1") -> Record:
    wanted = WantedSandbox(
        sandbox_id=sandbox_id,
        placed_epoch=3,
        desired=Desired.RUNNING,
        epoch=2,
        name="name",
        spec=b"\x00spec",
        expire_time_s=12.5,
        grace_s=7.0,
        reschedules=True,
        project="project",
    )
    return Record(wanted, Phase.READY, 2, runtime="namespaces")


def read_journal(path: Path) -> tuple[dict[str, Record], list[str]]:
    """Return what a later agent process reads."""
    with contextlib.closing(Journal(path)) as journal:
        return journal.load()
