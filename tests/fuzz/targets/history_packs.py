"""The manifest of a pack of a history, as another node may have written it."""

import contextlib
import tempfile
from pathlib import Path

from prism_agent.data.snapshots.packs import read_steps, unpack

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_agent.data.chunks.store import ChunkStore, Draft

#: The only chunk of data in the pack.
CHUNK = b"data"


def store_pack(chunks: ChunkStore, manifest: bytes) -> str:
    """Return the id of a new pack."""
    draft = Draft(chunks)
    draft.add(CHUNK)
    for start in range(0, len(manifest), CHUNK_BYTES):
        draft.add(manifest[start : start + CHUNK_BYTES])
    chunks.keep(draft.directory, blob_id := draft.finish(len(CHUNK)))
    return blob_id


def run(data: bytes) -> None:
    with tempfile.TemporaryDirectory() as name:
        chunks, held = ChunkStore(Path(name, "chunks")), set[str]()
        packs = [store_pack(chunks, data)]
        with contextlib.suppress(OSError):
            for files in filter(None, (each.files for each in read_steps(chunks, packs, 0))):
                unpack(chunks, packs, files, held.add)
                for blob in map(chunks.open, files.blobs):
                    assert None not in map(blob.read, range(blob.index.count))
                # They go into the records and the messages of snapshots.
                sizes = files.hole_bytes, sum(size for _, size in files.layers)
                assert all(0 <= each < 2**63 for each in sizes)
        # Nothing would ever remove a blob that was not held.
        assert chunks.ids() <= {*held, *packs}
