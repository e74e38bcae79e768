"""The record of a step, as the hostile writer of a log may have signed it."""

import contextlib
import tempfile
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.logs import steps
from prism_agent.data.logs.log import LogWriter
from prism_agent.data.logs.replica import LocalReplica
from prism_agent.data.logs.segment import CHECKPOINT, Entry
from prism_agent.data.snapshots.saving import read_level, save_tree

_KEY = Ed25519PrivateKey.from_private_bytes(bytes(32))


def run(data: bytes) -> None:
    with tempfile.TemporaryDirectory() as name:
        log, levels = LogWriter("log", _KEY, LocalReplica(Path(name, "log"))), []
        chunks = ChunkStore(Path(name, "chunks"))
        with contextlib.suppress(OSError):
            log.append_step("s", Entry(0, CHECKPOINT, 0, 0, 0), data)
            entries = log.entries("s")
            start = steps.before_checkpoint(steps.read_checkpoint(log, entries[0]), lambda _: {})
            files = steps.replay(log, start, entries)
            levels = save_tree(chunks, files.tree, [], [], lambda it: files.read(log, it), id)
        for level in levels:  # other nodes accept the layer
            read_level(chunks, level.blob, {})
