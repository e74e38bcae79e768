"""Converts Raft messages to protos and back. Log entries are sent in their on-disk encoding."""

from dataclasses import fields
from typing import Any, Final

from prism.raft.v1 import raft_pb2

from prism_control.raft import entry_codec
from prism_control.raft.types import (
    AppendReply,
    AppendRequest,
    Configuration,
    Heartbeat,
    HeartbeatReply,
    Member,
    MemberId,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
    SnapshotMeta,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)

#: The field of `RaftMessage` for each type. The protos have the same fields as the messages.
_FIELDS: Final[dict[type[Message], str]] = {
    AppendRequest: "append_request",
    AppendReply: "append_reply",
    Heartbeat: "heartbeat",
    HeartbeatReply: "heartbeat_reply",
    VoteRequest: "vote_request",
    VoteReply: "vote_reply",
    ReadIndexRequest: "read_index_request",
    ReadIndexReply: "read_index_reply",
    TimeoutNow: "timeout_now",
}
_TYPES: Final = {field: kind for kind, field in _FIELDS.items()}
#: The fields of each type after sender, receiver and term.
_PAYLOAD_FIELD_NAMES: Final = {kind: [each.name for each in fields(kind)[3:]] for kind in _FIELDS}


def encode_message(message: Message) -> raft_pb2.RaftMessage:
    """Return the proto of any message except a SnapshotRequest, which has its own RPC."""
    values = {name: getattr(message, name) for name in _PAYLOAD_FIELD_NAMES[type(message)]}
    if isinstance(message, AppendRequest):
        values["entries"] = [entry_codec.encode(entry) for entry in message.entries]
    content: dict[str, Any] = {_FIELDS[type(message)]: values}
    return raft_pb2.RaftMessage(term=message.term, **content)


def decode_message(
    proto: raft_pb2.RaftMessage, sender: MemberId, receiver: MemberId
) -> Message | None:
    """Return the message of a proto, or None if this version does not know its type.

    Raises:
        CorruptEntryError: The CRC of a log entry is wrong.
    """
    field = proto.WhichOneof("message")
    if field is None:
        return None
    kind = _TYPES[field]
    content = getattr(proto, field)
    values = {name: getattr(content, name) for name in _PAYLOAD_FIELD_NAMES[kind]}
    if kind is AppendRequest:
        values["entries"] = tuple(map(entry_codec.decode, content.entries))
    return kind(sender, receiver, proto.term, **values)


def encode_member(member: Member) -> raft_pb2.Member:
    """Return the proto of a member."""
    return raft_pb2.Member(
        id=member.id,
        name=member.name,
        raft_address=member.raft_address,
        api_address=member.api_address,
    )


def decode_member(proto: raft_pb2.Member) -> Member:
    """Return the member of a proto."""
    return Member(proto.id, proto.name, proto.raft_address, proto.api_address)


def encode_configuration(configuration: Configuration) -> raft_pb2.Configuration:
    """Return the proto of a configuration."""
    return raft_pb2.Configuration(
        voters=configuration.voters,
        voters_outgoing=configuration.voters_outgoing,
        learners=configuration.learners,
        members=[encode_member(member) for member in configuration.members],
    )


def decode_configuration(proto: raft_pb2.Configuration) -> Configuration:
    """Return the configuration of a proto."""
    return Configuration(
        tuple(proto.voters),
        tuple(proto.voters_outgoing),
        tuple(proto.learners),
        tuple(decode_member(member) for member in proto.members),
    )


def encode_snapshot_meta(meta: SnapshotMeta) -> raft_pb2.SnapshotMeta:
    """Return the proto of a snapshot's metadata."""
    return raft_pb2.SnapshotMeta(
        index=meta.index,
        term=meta.term,
        configuration=encode_configuration(meta.configuration),
    )


def decode_snapshot_meta(proto: raft_pb2.SnapshotMeta) -> SnapshotMeta:
    """Return the snapshot metadata of a proto."""
    return SnapshotMeta(proto.index, proto.term, decode_configuration(proto.configuration))
