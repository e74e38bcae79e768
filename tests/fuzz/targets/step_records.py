"""The record of a step, as the hostile writer of a log may have signed it."""

import contextlib
import tempfile
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from prism.agent.v1 import steps_pb2
from prism.history.v1 import history_pb2

from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.logs import steps
from prism_agent.data.logs.log import LogWriter
from prism_agent.data.logs.replica import LocalReplica
from prism_agent.data.logs.segment import CHECKPOINT, HAS_PATHS, Entry
from prism_agent.data.logs.summaries import summarize
from prism_agent.data.snapshots.saving import read_level, save_tree
from prism_agent.sandboxes.history.pages import read_page

_KEY = Ed25519PrivateKey.from_private_bytes(bytes(32))


def run(data: bytes) -> None:
    with tempfile.TemporaryDirectory() as name:
        log = LogWriter("log", _KEY, LocalReplica(Path(name, "log")))
        levels = []
        chunks = ChunkStore(Path(name, "chunks"))
        with contextlib.suppress(OSError):
            log.append_step("s", Entry(0, CHECKPOINT | HAS_PATHS, 0, 0, 0), data)
            entries = log.entries("s")
            start = steps.before_checkpoint(steps.read_checkpoint(log, entries[0]), lambda _: {})
            files = steps.replay(log, start, entries)
            levels = save_tree(chunks, files.tree, [], [], files.places, id)
        with contextlib.suppress(OSError):
            streams = [steps_pb2.StreamRange(id="s")]
            summarize(log, steps_pb2.SummarizeLogRequest(streams=streams, with_paths=True))
            read_page(
                log,
                steps_pb2.StreamRange(id="s"),
                history_pb2.ListStepsRequest(page_size=1, search="/"),
            )
        for level in levels:  # other nodes accept the layer
            read_level(chunks, level.blob, {})
