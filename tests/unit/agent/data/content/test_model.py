"""The content store against a model, with kills and power failures.

SQLite and the chunks are real. Threads and time are simulated, so that a crash can come between any
two steps. A power failure loses all data that was not synced, undoes no removal, and either keeps
or loses the records that were not flushed.
"""

import asyncio
import contextlib
import errno
import os
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any, Final

import pytest

from prism_agent.data.chunks.store import ChunkStore, Draft
from prism_agent.data.content import collector, database, records
from prism_agent.data.content.database import Database, Record
from prism_agent.data.content.kind import Kind
from prism_agent.data.content.store import ContentStore
from tests.rigs.seeds import seeds
from tests.sim.data.processes import Process, ProcessLoop, block, delay
from tests.sim.plane.loop import VirtualTime

SEEDS: Final = int(os.environ.get("PRISM_STORE_SEEDS", "6"))
_CRASHES = 12
_BLOBS = 5
_BLOB_BYTES = 1000


@dataclass
class Name:
    """The model of a record: all its values, and the first that each kind of crash may leave."""

    values: list[Record | None] = field(default_factory=lambda: [None])
    committed: int = 0
    durable: int = 0


class Node(Kind):
    """A machine with clients that each change one record. Their blobs are often equal."""

    def __init__(self, path: Path, random: Random, patch: pytest.MonkeyPatch) -> None:
        self.path = path
        self.random = random
        self.names = {each: Name() for each in "abcd"}
        self.sandboxes: dict[str, str] = {}
        self.boot = 0
        self.synced = set[str]()
        self.flushed = (0, b"")
        self.error_rate = 0.05
        write = Database.write
        discard = ChunkStore.discard
        self.writes = 0

        def sync(_: Path) -> None:
            before = self.store.chunks.ids()
            block()  # this fails on the event loop
            self.synced |= before & self.store.chunks.ids()

        def flush(opened: Any) -> None:
            before = (self.writes, vars(opened)["_writer"].serialize())
            self.database = opened
            block()
            self.flushed = max(before, self.flushed, key=lambda each: each[0])

        def write_or_fail(*arguments: Any) -> set[str]:
            if random.random() < self.error_rate:
                raise OSError(errno.ENOSPC, "full")
            released = write(*arguments)
            self.writes += 1
            block()
            return released

        patch.setattr(records, "sync_path", sync)
        patch.setattr(Database, "flush", flush)
        patch.setattr(Database, "write", write_or_fail)
        patch.setattr(database, "boot_id", lambda: f"boot {self.boot}")
        patch.setattr(ChunkStore, "discard", lambda *it: self.synced.discard(it[1]) or discard(*it))

    def blobs_in_use(self) -> list[str]:
        return [*self.sandboxes.values()]

    def on_evicted(self, name: str) -> None:
        last = self.names[name].values[-1]
        assert last is not None
        assert last.cached_bytes, "an only copy was evicted"
        self.names[name].values.append(None)

    def check_data(self, *blobs: str) -> None:
        for each in blobs:
            assert each in self.store.chunks.ids(), "data is lost"
            assert self.store.chunks.open(each).read(0), "data is lost"

    async def start(self) -> None:
        self.store = store = ContentStore(self.path, 3 * _BLOB_BYTES)
        store.kinds["test"] = self
        await asyncio.to_thread(store.recover)
        store.chunks.count(
            sum(store.chunks.open(it).index.stored_bytes for it in store.chunks.ids())
        )
        store.collector.is_enabled = True
        self.check_data(*self.sandboxes.values())
        for name, model in self.names.items():
            found = store.records.get("test", name)
            assert found in model.values[model.committed :], "an acknowledged change is lost"
            self.check_data(*found.blobs if found else ())
            self.names[name] = Name([None, found], 1, int(store.records.is_synced("test", name)))

    def crash(self) -> None:
        self.database.close()
        if self.random.random() < 0.4:
            return  # only the agent was killed
        self.boot += 1
        self.sandboxes = {}
        for blob_id in self.store.chunks.ids() - self.synced:
            self.store.chunks.remove(self.store.chunks.discard(blob_id))
        if self.random.random() < 0.7:
            for each in self.path.glob("records.db*"):
                each.unlink()
            (self.path / "records.db").write_bytes(self.flushed[1])
        for model in self.names.values():
            model.committed = model.durable

    async def use(self, name: str) -> None:
        model = self.names[name]
        store = self.store
        draw = self.random.random
        while True:
            await delay()
            found = store.records.get("test", name)
            assert found == model.values[-1]
            with store.lease(found.blobs if found else ()) as lease, contextlib.suppress(OSError):
                if found is None:
                    await self.add(name)
                elif draw() < 0.6:
                    store.records.delete("test", name)
                    model.values.append(None)
                    self.check_data(self.sandboxes.pop(name, *found.blobs))
                    if draw() < 0.2:
                        (self.sandboxes[name],) = found.blobs
                await self.acknowledge(name)
                await store.collector.make_room(_BLOB_BYTES if draw() < 0.3 else 0)
                self.check_data(*lease.blobs)

    async def add(self, name: str) -> None:
        store = self.store
        draft = Draft(self.store.chunks)
        draft.add(bytes([self.random.randrange(_BLOBS)]) * _BLOB_BYTES)
        with store.lease([blob_id := draft.finish(_BLOB_BYTES)]):
            await asyncio.to_thread(store.chunks.keep, draft.directory, blob_id)
            await delay()
            size_bytes = self.random.choice((None, _BLOB_BYTES))
            record = Record("test", name, self.random.randbytes(8), (blob_id,), name, size_bytes)
            store.records.put(record, sync_in_s=self.random.choice((0, 60)))
            self.names[name].values.append(record)

    async def acknowledge(self, name: str) -> None:
        model = self.names[name]
        level = self.random.randrange(4)
        last = len(model.values) - 1
        if level == 1:
            await self.store.records.persist("test", name)
            model.committed = model.durable = last
        elif level:
            await self.store.records.commit()
            model.committed = last

    async def run(self) -> None:
        for _ in range(_CRASHES):
            await self.start()
            agent = Process("agent")
            agent.start(self.store.records.keep_writing())
            agent.start(self.store.collector.run())
            for name in self.names:
                agent.start(self.use(name))
            await asyncio.sleep(self.random.random() / 10)  # virtual time until the crash
            agent.kill()
            self.crash()
        await self.start()
        self.sandboxes = {}
        self.error_rate = 0
        for name in self.names:
            self.store.records.delete("test", name)
        await self.store.collector.collect()
        assert not [*self.path.glob("chunks/*/*/*")], "garbage stays"
        await self.store.records.close()


@pytest.mark.parametrize("seed", seeds(range(SEEDS)))
def test_the_store_follows_its_model_through_crashes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    loop = ProcessLoop(Random(seed))
    for module, interval in ((records, "_WRITE_INTERVAL_S"), (collector, "_INTERVAL_S")):
        monkeypatch.setattr(module, "time", VirtualTime(loop))
        monkeypatch.setattr(module, interval, 0.03 if module is records else 0.002)
    loop.run(Node(tmp_path, loop.random, monkeypatch).run())
