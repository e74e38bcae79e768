"""Ring files with the output of an exec, which code that has taken over a sandbox can write."""

import contextlib
import os

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.guest.supervisor import protocol
from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.protocol import ProtocolError
from prism_agent.sandboxes.execs.streams import encode_outputs

_READS_MAX = 50


def run(data: bytes) -> None:
    """The input is the header of the ring, and its data without the gap between them."""
    header = data[: protocol.HEADER_BYTES]
    rest = data[protocol.HEADER_BYTES :]
    descriptor = os.memfd_create("ring")
    os.pwrite(descriptor, header, 0)
    os.pwrite(descriptor, rest, protocol.RING_HEADER_BYTES)
    ring = Ring(descriptor)
    try:
        with contextlib.suppress(ProtocolError):
            _read(ring)
    finally:
        ring.close()


def _read(ring: Ring) -> None:
    offset = ring.header().tail
    for _ in range(_READS_MAX):
        outputs, after = ring.read(offset)
        if not outputs:
            return
        assert after > offset
        assert all(each.stream in pb.OutputStream.values() for each in outputs)
        size = sum(len(each.data) for each in outputs)
        for sequence in (0, outputs[0].sequence):
            sent = [pb.ExecResponse.FromString(each) for each in encode_outputs(outputs, sequence)]
            assert sum(len(each.output.data) for each in sent) <= size
        offset = after
