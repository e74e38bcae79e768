"""Neither a node nor the client of a gateway can fill the memory of the SDK."""

import tracemalloc
from typing import Any

import grpc.aio
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.channels import open_node_channel
from prism_client.aio.direct import DirectPath
from prism_contract.rpc.channels import open_channel


def test_deletes_of_invented_sandboxes_leave_little_memory() -> None:
    path = DirectPath()
    tracemalloc.start()
    try:
        for number in range(20_000):
            path.observe(pb.DeleteSandboxRequest(sandbox=f"sb-{number:020x}"))
        for number in range(20):
            path.observe(pb.DeleteSandboxRequest(sandbox=str(number) * 100_000))
        assert tracemalloc.get_traced_memory()[0] < 1_000_000
    finally:
        tracemalloc.stop()


async def test_the_response_of_a_node_is_never_decompressed() -> None:
    async def answer(request: bytes, context: Any) -> bytes:
        return bytes(1_000_000)

    methods: Any = {"Call": grpc.unary_unary_rpc_method_handler(answer)}
    handlers = [grpc.method_handlers_generic_handler("Node", methods)]
    server = grpc.aio.server(handlers=handlers, compression=grpc.Compression.Gzip)
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        # Control nodes use the second kind.
        for channel in (open_node_channel(address, "", None), open_channel(address)):
            async with channel:
                call: Any = channel.unary_unary("/Node/Call")
                assert len(await call(b"", timeout=20, wait_for_ready=True)) < 10_000
    finally:
        await server.stop(0)
