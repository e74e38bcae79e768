"""Encoding and decoding Raft messages as protos."""

from typing import get_args

from hypothesis import given, settings
from hypothesis import strategies as st
from prism.raft.v1 import raft_pb2

from prism_control.raft import types
from prism_control.raft.types import Configuration, Entry, EntryKind, Member, SnapshotMeta
from prism_control.transport import wire

U64 = st.integers(0, 2**64 - 1)
IDS = st.integers(1, 2**64 - 1)
ENTRIES = st.builds(Entry, U64, U64, st.sampled_from(EntryKind), st.binary(max_size=60))
TEXTS = st.sampled_from(["", "n1", "10.0.0.1:7400", "名前"])
MEMBERS = st.builds(Member, IDS, TEXTS, TEXTS, TEXTS)
ID_LISTS = st.lists(IDS, max_size=4).map(tuple)
CONFIGURATIONS = st.builds(
    Configuration, ID_LISTS, ID_LISTS, ID_LISTS, st.lists(MEMBERS, max_size=4).map(tuple)
)
HEAD = (IDS, IDS, U64)
MESSAGES = st.tuples(
    st.builds(types.VoteRequest, *HEAD, st.booleans(), U64, U64, st.booleans()),
    st.builds(types.VoteReply, *HEAD, st.booleans(), st.booleans()),
    st.builds(types.AppendRequest, *HEAD, U64, U64, st.lists(ENTRIES, max_size=4).map(tuple), U64),
    st.builds(types.AppendReply, *HEAD, st.booleans(), U64, U64, U64),
    st.builds(types.Heartbeat, *HEAD, U64, U64),
    st.builds(types.HeartbeatReply, *HEAD, U64, st.integers(0, 2**32 - 1)),
    st.builds(types.ReadIndexRequest, *HEAD, U64),
    st.builds(types.ReadIndexReply, *HEAD, U64, U64),
    st.builds(types.TimeoutNow, *HEAD),
)


@settings(max_examples=20)
@given(MESSAGES)
def test_messages_survive_encoding_and_decoding(messages: tuple[types.Message, ...]) -> None:
    # A SnapshotRequest is sent by its own RPC.
    assert {*map(type, messages), types.SnapshotRequest} == set(get_args(types.Message))
    for message in messages:
        proto = raft_pb2.RaftMessage.FromString(wire.encode_message(message).SerializeToString())
        assert wire.decode_message(proto, message.sender, message.receiver) == message


@settings(max_examples=20)
@given(CONFIGURATIONS, U64, U64)
def test_snapshot_metadata_survives_encoding_and_decoding(
    configuration: Configuration, index: int, term: int
) -> None:
    meta = SnapshotMeta(index, term, configuration)
    proto = raft_pb2.SnapshotMeta.FromString(wire.encode_snapshot_meta(meta).SerializeToString())
    assert wire.decode_snapshot_meta(proto) == meta


def test_unknown_message_type_is_ignored() -> None:
    assert wire.decode_message(raft_pb2.RaftMessage(term=3), 1, 2) is None
