"""Holds up the copies of an agent, so that a test can interrupt one however slow the machine is."""

import contextlib
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from prism_agent.cluster import moves
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.content import store
from prism_agent.data.snapshots import layers, saving, transfer
from prism_agent.data.workers.jobs import Descriptor
from prism_agent.sandboxes.history import tracking
from tests.rigs.agent.process import AgentProcess
from tests.rigs.waiting import wait_for

#: Run this in an agent before it starts.
PRELUDE = f"from {__name__} import install; install()"


def _files(data_dir: Path) -> tuple[Path, Path]:
    """Return the file that holds copies up, and the one that says that a copy waits."""
    return data_dir.with_suffix(".hold"), data_dir.with_suffix(".held")


@contextlib.contextmanager
def holding(agent: AgentProcess, place: str = "") -> Iterator[None]:
    """Let copies wait during the block: a snapshot at its start, a volume after its first part.

    With the place "frozen", only a snapshot waits, while the writes of its sandbox do. With
    "layer", it waits before it adds its layer, which may merge earlier ones.
    """
    hold, held = _files(agent.data_dir)
    hold.with_suffix(".place").write_text(place)
    hold.touch()
    try:
        yield
    finally:
        hold.unlink()
        held.unlink(missing_ok=True)


def wait_until_held(agent: AgentProcess) -> None:
    wait_for("a copy is under way", _files(agent.data_dir)[1].exists)


def install() -> None:
    (flag,) = (each for each in sys.argv if each.startswith("--data-dir="))
    hold, held = _files(Path(flag.partition("=")[2]))

    def wait(stop: threading.Event, *places: str) -> None:
        if not hold.exists() or hold.with_suffix(".place").read_text() not in (places or ("",)):
            return
        held.touch()
        while hold.exists() and not stop.wait(0.01):
            pass

    arriving_volumes: dict[Path, threading.Event] = {}
    check_reserve = transfer.check_reserve

    def receive(
        fetcher: Any, index: Any, sources: Any, stop: threading.Event, *new: Any, **options: Any
    ) -> None:
        if new[0].name.startswith("vol-"):
            arriving_volumes[new[0].parent] = stop
        try:
            transfer.receive_files(fetcher, index, sources, stop, *new, **options)
        finally:
            arriving_volumes.pop(new[0].parent, None)

    def after_part(directory: Path, done_bytes: int) -> None:
        check_reserve(directory, done_bytes)
        if stop := arriving_volumes.get(directory):
            wait(stop)

    transfer.check_reserve = after_part

    # These run in the agent, also if a worker reads the disk.
    class HeldAccess(saving.DiskAccess):
        def open(self) -> Descriptor:
            top = super().open()
            wait(threading.Event())
            return top

        @contextlib.contextmanager
        def frozen(self) -> Iterator[None]:
            with super().frozen():
                wait(threading.Event(), "", "frozen")
                yield

    class HeldChunks(ChunkStore):
        def keep(self, directory: str, blob_id: str) -> None:
            wait(threading.Event(), "layer")
            super().keep(directory, blob_id)

    layers.DiskAccess = HeldAccess
    store.ChunkStore = HeldChunks
    layers.is_unchanged = lambda *_: False
    tracking.DiskAccess = HeldAccess
    moves.receive_files = receive
