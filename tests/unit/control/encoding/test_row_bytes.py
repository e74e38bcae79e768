"""Encoded rows, batch results and watch events: they parse as protobuf would build them."""

from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from prism.sandbox.v1 import sandbox_pb2

from prism_control.encoding.row_bytes import WatchEventCache, encode_results, encode_rows
from prism_control.encoding.rows import sandbox_proto
from prism_control.state.model import (
    DesiredState,
    PlacementRefusal,
    Recovery,
    SandboxRow,
    SandboxState,
    Source,
    Transition,
)
from prism_control.state.specs import Spec
from tests.unit.memory import items_in

_INT64_MAX = 2**63 - 1
_UNLIMITED = 2**40

numbers = st.one_of(st.integers(0, _INT64_MAX), st.sampled_from([0, 1, 127, 128, 16383, 16384]))
#: Milliseconds from 1970 to 9999, the range of a Timestamp.
times_ms = st.one_of(st.just(0), st.integers(1, 253_402_300_799_999))
#: Includes characters outside ASCII, and lengths that need more than one byte.
texts = st.sampled_from(
    ["", "a", "b-7", "é", "\x80", "名前", "x" * 63, "y" * 127, "z" * 128, "0" * 9000]
)
labels = st.sampled_from([(), (("a", ""),), (("a", "1"), ("é", "名" * 200))])
for_agent = labels.map(lambda env: sandbox_pb2.SandboxSpec(env=dict(env)).SerializeToString())
specs = st.builds(Spec, texts, *[numbers] * 4, for_agent=for_agent, labels=labels)
usual = {
    "id": st.sampled_from(["sb-1", "sb-" + "0" * 20]),
    "name": st.sampled_from(["n", "n" * 63]),
    "spec": specs,
    "recovery": st.sampled_from([None, None, Recovery(step=3, count=1)]),
    "desired": st.sampled_from(DesiredState),
    "transition": st.sampled_from([None, None, Transition(Source.HISTORY, stays_paused=True)]),
    "project": st.sampled_from(["", "evals"]),
    "image_digest": st.sampled_from(["", "sha256:" + "0" * 64]),
    "node_id": st.sampled_from(["node-1", "n" * 200]),
    **dict.fromkeys(("node_name", "runtime"), texts),
    **dict.fromkeys(("epoch", "revision"), numbers),
    **dict.fromkeys(("create_ms", "expire_ms", "schedule_ms", "ready_ms", "end_ms"), times_ms),
}
unusual = {
    **dict.fromkeys(("id", "name", "reason", "message", "preemption"), texts),
    "last_seen_ms": times_ms,
    "placement": st.sampled_from([(), (PlacementRefusal("node-1", "one", "needs é"),)]),
}
any_rows = st.builds(SandboxRow, **usual) | st.builds(SandboxRow, **usual | unusual)


def row_of(revision: int, label: str = "") -> SandboxRow:
    """Return a row that is READY."""
    spec = Spec("host", 500, 1 << 28, 1 << 28, 128, labels=(("a", label),))
    return SandboxRow(
        id=f"sb-{revision:020x}",
        name=f"cosmic-dragon-{revision}",
        spec=spec,
        state=SandboxState.READY,
        desired=DesiredState.RUNNING,
        placed_epoch=1,
        revision=revision,
        create_revision=revision,
        create_ms=1_790_000_000_123,
        node_id="node-1",
        node_name="one",
        runtime="fake",
        schedule_ms=1_790_000_000_200,
        ready_ms=1_790_000_000_300,
    )


@settings(max_examples=50)
@given(st.lists(any_rows, max_size=4))
def test_encoded_rows_parse_as_their_messages(items: list[SandboxRow]) -> None:
    expected = [sandbox_proto(row) for row in items]
    encoded, count = encode_rows(items, _UNLIMITED)
    assert count == len(items)
    assert list(sandbox_pb2.ListSandboxesResponse.FromString(encoded).sandboxes) == expected

    failure = sandbox_pb2.ItemResult(code=5, reason="NOT_FOUND", message="é" * 200)
    encoded = encode_results([*items[:1], failure.SerializeToString(), *items[1:]])
    results = [sandbox_pb2.ItemResult(sandbox=each) for each in expected]
    results.insert(1, failure)
    assert list(sandbox_pb2.BatchCreateSandboxesResponse.FromString(encoded).results) == results
    assert list(sandbox_pb2.BatchDeleteSandboxesResponse.FromString(encoded).results) == results


def test_fields_of_sandbox_are_known() -> None:
    """A new field fails this test: add it to `row_bytes.py` and to the rows above."""
    fields = {field.name for field in sandbox_pb2.Sandbox.DESCRIPTOR.fields}
    fields -= {"usage", "explanation", "last_activity_time"}  # only GetSandbox returns them
    fields -= {"region"}  # added by the region that passes a call on
    assert fields == {
        "lost_programs",
        "wait_reason",
        "id",
        "name",
        "spec",
        "state",
        "reason",
        "message",
        "node_id",
        "node_name",
        "runtime",
        "epoch",
        "revision",
        "create_time",
        "schedule_time",
        "ready_time",
        "end_time",
        "expire_time",
        "last_seen_time",
        "placement",
        "project",
        "preemption",
        "can_save_memory",
        "has_saved_memory",
        "stays_paused",
        "image_digest",
        "restored_step",
        "recoveries",
    }


def test_only_the_pause_of_a_client_stays() -> None:
    running = row_of(1)
    pausing = replace(running, desired=DesiredState.PAUSED)
    way = Transition(Source.HISTORY, stays_paused=True)
    moving = replace(running, state=SandboxState.STARTING, transition=way)
    saving = replace(running, state=SandboxState.SAVING, desired=DesiredState.STOPPED)
    idle = replace(pausing, state=SandboxState.PAUSED, reason="IDLE_TIMEOUT")
    resuming = replace(running, state=SandboxState.PAUSED)
    assert all(sandbox_proto(row).stays_paused for row in (pausing, moving, saving))
    assert not any(sandbox_proto(row).stays_paused for row in (running, idle, resuming))


def test_rows_that_do_not_fit_are_left_out() -> None:
    items = [row_of(number, "x" * 5000) for number in range(1, 5)]
    whole, _ = encode_rows(items[:2], _UNLIMITED)
    encoded, count = encode_rows(items, len(whole))
    assert encoded == whole
    assert count == 2
    assert encode_rows(items, len(whole) - 1)[1] == 1
    assert encode_rows(items, 1)[1] == 1, "the first row is never left out"
    assert encode_rows([], 1) == (b"", 0)


def test_events_are_split_at_the_size_limit() -> None:
    rows = [row_of(number, "x" * 90_000) for number in range(1, 31)]
    responses = list(WatchEventCache().encode(rows))
    parsed = [sandbox_pb2.WatchSandboxesResponse.FromString(each) for each in responses]
    assert [one.revision for each in parsed for one in each.sandboxes] == list(range(1, 31))
    assert [each.revision for each in parsed] == [each.sandboxes[-1].revision for each in parsed]
    assert len(responses) == 3
    assert max(map(len, responses)) <= 1 << 20


def test_the_cache_of_events_is_limited_in_bytes() -> None:
    cache = WatchEventCache(bytes_max=50_000)
    for number in range(1, 100):
        list(cache.encode([row_of(number, "x" * 10_000)]))
    assert items_in(cache) <= 10


def test_a_list_says_that_a_sandbox_is_saving_its_memory() -> None:
    for state in SandboxState:
        row = replace(row_of(1), state=state, memory_format="x86")
        listed = sandbox_pb2.ListSandboxesResponse.FromString(encode_rows([row], _UNLIMITED)[0])
        assert list(listed.sandboxes) == [sandbox_proto(row)]
