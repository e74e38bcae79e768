"""Messages with bulk data."""

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.limits import CHUNK_BYTES_MAX
from prism_contract.rpc.chunks import Chunk, with_chunks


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
