"""Messages with bulk data."""

import pytest
from google.protobuf.message import DecodeError
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.limits import CHUNK_BYTES_MAX
from prism_contract.rpc.chunks import Chunk, decode_chunk, with_chunks


@pytest.mark.parametrize("size", [0, 1, 127, 128, 16383, 16384, CHUNK_BYTES_MAX])
def test_chunk_decodes_as_its_message_with_the_data(size: int) -> None:
    data = (bytes(range(256)) * 4096)[:size]
    chunk = Chunk(pb.ExecRequest(stdin_sequence=2**40), "stdin", memoryview(data))
    expected = pb.ExecRequest(stdin=data, stdin_sequence=2**40)
    assert pb.ExecRequest.FromString(bytes(chunk)) == expected
    assert chunk.ByteSize() == expected.ByteSize()


def test_serializer_takes_messages_chunks_and_bytes() -> None:
    serialize = with_chunks(pb.ReadFileResponse.SerializeToString)
    assert serialize is not None
    encoded = b"\x0a\x02ab"
    assert serialize(pb.ReadFileResponse(data=b"ab")) == encoded
    assert serialize(Chunk(pb.ReadFileResponse(), "data", b"ab")) == encoded
    assert serialize(encoded) is encoded


@pytest.mark.parametrize("sequence", [0, 2**62])
def test_large_chunk_is_decoded_without_a_copy(sequence: int) -> None:
    data = bytes(range(256)) * 4096
    encoded = bytes(Chunk(pb.ExecRequest(stdin_sequence=sequence), "stdin", data))
    request = decode_chunk(pb.ExecRequest, "stdin", encoded)
    assert request.stdin.obj is encoded
    assert request.stdin == data
    assert request.stdin_sequence == sequence
    assert request.WhichOneof("request") == "stdin"


_LARGE = pb.WriteFileRequest(data=bytes(CHUNK_BYTES_MAX)).SerializeToString()


@pytest.mark.parametrize(
    "encoded",
    [
        b"",
        _LARGE + pb.WriteFileRequest(data=b"the last one counts").SerializeToString(),
        _LARGE + pb.WriteFileRequest(mode=0o600).SerializeToString(),
        pb.WriteFileRequest(path="a").SerializeToString() + _LARGE,
        pb.WriteFileRequest(path="a" * CHUNK_BYTES_MAX).SerializeToString(),
        pb.WriteFileRequest(mode=1).SerializeToString() * 100 + _LARGE,
    ],
    ids=["empty", "twice", "field after", "text before", "other field", "many fields"],
)
def test_other_encodings_are_decoded_as_protobuf_does(encoded: bytes) -> None:
    expected = pb.WriteFileRequest.FromString(encoded)
    assert decode_chunk(pb.WriteFileRequest, "data", encoded) == expected


@pytest.mark.parametrize(
    "encoded", [_LARGE[:-1], b"\0\0" + _LARGE, b"\xff" * CHUNK_BYTES_MAX], ids=len
)
def test_damaged_chunk_is_refused(encoded: bytes) -> None:
    with pytest.raises(DecodeError):
        decode_chunk(pb.WriteFileRequest, "data", encoded)
