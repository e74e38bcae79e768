"""The logs that a node writes for the leader."""

import asyncio
from pathlib import Path

from prism.agent.v1 import steps_pb2

from prism_agent.data.logs import drafts
from prism_agent.data.logs.log import LogReader
from prism_agent.data.logs.replica import LocalReplica
from prism_agent.data.logs.store import LogStore


async def test_a_draft_is_durable_before_the_leader_seals_it(tmp_path: Path) -> None:
    store = LogStore(tmp_path, None)
    key = "log-" + 24 * "0"
    async with asyncio.TaskGroup() as group:
        running = group.create_task(store.run())
        await asyncio.sleep(0)
        store.set_orders([steps_pb2.LogOrder(log=steps_pb2.Log(id=key, key=store.public_key))])
        await store.write_draft(key, lambda log: drafts.write_part(log, b"episodes"))
        durable = LogReader(key, store.public_key, LocalReplica(tmp_path / key))
        durable.refresh()
        assert drafts.read_part(durable) == b"episodes"
        running.cancel()
