"""Batch calls: they do not block the event loop, and each item gets a correct result."""

import asyncio
from collections.abc import Sequence
from itertools import pairwise
from types import SimpleNamespace
from typing import Any, cast

from prism.sandbox.v1 import sandbox_pb2

from prism_common.errors import OutcomeUnknownError
from prism_common.limits import MESSAGE_BYTES_MAX, MIB
from prism_common.rpc.channels import ChannelPool
from prism_control.api.context import ApiContext
from prism_control.api.forward import Forwarder
from prism_control.api.projects.quota import StoredQuota
from prism_control.api.sandboxes import batches
from prism_control.api.sandboxes.batches import (
    _CHUNK_ITEMS,
    BatchHandler,
    _ChunkProcessor,
    resolve_batch_retry,
)
from prism_control.api.waiter import SandboxWaiter
from prism_control.batching.request_queue import BatchingSettings
from prism_control.state import commands
from prism_control.state.machine import Machine
from prism_control.state.results import Ok
from prism_daemon.notifier import Notifier
from tests.unit.control.batching.harness import Bench
from tests.unit.control.state.builders import create


async def test_ten_batches_process_one_chunk_per_loop_iteration() -> None:
    chunks = _ChunkProcessor()
    done: list[int] = []

    async def count_between_runs() -> list[int]:
        """Return how many items were processed between two runs of another task."""
        seen = [0]
        while len(done) < 10 * 300:
            await asyncio.sleep(0)
            seen.append(len(done))
        return [after - before for before, after in pairwise(seen)]

    def negate(items: Sequence[int]) -> list[int]:
        done.extend(items)
        return [-item for item in items]

    async with asyncio.TaskGroup() as tasks:
        counts = tasks.create_task(count_between_runs())
        batches = [tasks.create_task(chunks.map(negate, range(300))) for _ in range(10)]
    assert 0 < max(counts.result()) <= _CHUNK_ITEMS < 300
    assert [batch.result() for batch in batches] == [[-item for item in range(300)]] * 10


def test_response_to_a_delete_of_large_sandboxes_fits_into_a_message() -> None:
    machine = Machine()
    env = tuple((f"V{number}", "x" * 1000) for number in range(5))
    creates = tuple(create(f"s{number}", env=env) for number in range(1000))
    results, _ = machine.apply(1, commands.Proposal(1000, creates))
    rows = [result.sandbox for result in results if isinstance(result, Ok)]
    (whole,), (short,) = batches._encode_outcomes(rows), batches._encode_short_outcomes(rows)
    assert len(whole) > MESSAGE_BYTES_MAX > len(short) + MIB
    answer = sandbox_pb2.BatchDeleteSandboxesResponse.FromString(short)
    assert [result.sandbox.id for result in answer.results] == [row.id for row in rows]


async def test_item_with_an_unknown_first_attempt_is_not_reported_as_refused() -> None:
    """The first leader's entry is committed, and then the queue of the next leader is full."""
    old, new = Bench(BatchingSettings()), Bench(BatchingSettings(create_queue_size=1))
    new.machine = old.machine  # it is replicated
    serving = [old]
    api = SimpleNamespace(
        submit_all=lambda group: serving[0].batcher.submit_all(group),
        machine=lambda: serving[0].machine,
        region=str,
    )
    creating = BatchHandler(
        cast("ApiContext", api),
        cast("SandboxWaiter", None),
        StoredQuota(cast("ApiContext", api)),
    )
    view = SimpleNamespace(leads=True, leader_api_address="", changed=Notifier())
    forwarder = Forwarder(view, ChannelPool())
    request = sandbox_pb2.BatchCreateSandboxesRequest(
        requests=[sandbox_pb2.CreateSandboxRequest(name=f"job-{number}") for number in range(3)]
    )
    batches.check_batch(request)
    context: Any = SimpleNamespace(time_remaining=lambda: 30.0, invocation_metadata=lambda: ())
    call = asyncio.get_running_loop().create_task(
        forwarder.call(request, context, creating.create, resolve_retry=resolve_batch_retry)
    )
    while not (old.batcher.has_pending or call.done()):  # noqa: ASYNC110
        await asyncio.sleep(0)
    for entry in old.batcher.take():
        old.machine.apply(old.machine.applied_index + 1, entry.data)
        entry.fail(OutcomeUnknownError("leadership was lost while it was under way"))
    serving[0] = new
    while not new.batcher.has_pending:  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    new.commit(new.batcher.take())
    answer = sandbox_pb2.BatchCreateSandboxesResponse.FromString(await call)
    reasons = [result.reason for result in answer.results]
    assert reasons == ["", "OUTCOME_UNKNOWN", "OUTCOME_UNKNOWN"]
    assert len(list(old.machine.sandboxes())) == 3
