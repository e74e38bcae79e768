"""Connections to ports of sandboxes, and a server to run in them."""

from typing import Any

import grpc
import grpc.aio
from prism.sandbox.v1 import sandbox_pb2

from prism_contract.rpc.call_end import CallEnd
from tests.rigs.agent.process import AgentProcess

#: A server for `ADDRESS PORT`. It sends back all the data of a connection, then `|` and the length.
ECHO_SERVER = """
import socket, sys, threading
listener = socket.create_server((sys.argv[1], int(sys.argv[2])), backlog=128,
    family=socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET)
print("up", flush=True)
def serve(connection):
    data = b"".join(iter(lambda: connection.recv(65536), b""))
    connection.sendall(data + b"|%d" % len(data))
    connection.close()
while True:
    threading.Thread(target=serve, args=[listener.accept()[0]]).start()
"""

#: A server that prints how its first connection ended.
PRINT_END = """
import socket, sys
listener = socket.create_server((sys.argv[1], int(sys.argv[2])))
print("up", flush=True)
connection = listener.accept()[0]
try:
    while connection.recv(65536):
        pass
    print("end", flush=True)
except OSError as error:
    print(type(error).__name__, flush=True)
"""


class PortConnection:
    """One call of ForwardPort, that is one TCP connection into a sandbox."""

    def __init__(self, stub: Any, sandbox: str, port: int, accepted: str = "") -> None:
        self._call = stub.ForwardPort()
        self._end = CallEnd(self._call)
        self._start = sandbox_pb2.ForwardPortStart(sandbox=sandbox, port=port, connection=accepted)

    async def connect(self) -> "PortConnection":
        await self._call.write(sandbox_pb2.ForwardPortRequest(start=self._start))
        response = await self._call.read()
        if response is grpc.aio.EOF:
            await self._call
        assert response.HasField("connected")
        return self

    async def write(self, request: sandbox_pb2.ForwardPortRequest) -> None:
        await self._call.write(request)

    async def send(self, data: bytes) -> None:
        await self._call.write(sandbox_pb2.ForwardPortRequest(data=data))

    async def send_eof(self) -> None:
        request = sandbox_pb2.ForwardPortRequest()
        request.eof.SetInParent()
        await self._call.write(request)

    async def receive(self) -> bytes:
        """Return the next data; b"" at the end of the stream."""
        response = await self._call.read()
        if response is grpc.aio.EOF:
            await self._call
            raise AssertionError("the call ended without eof")
        if response.HasField("eof"):
            return b""
        return bytes(response.data)

    async def receive_all(self) -> bytes:
        pieces = []
        while piece := await self.receive():
            pieces.append(piece)
        return b"".join(pieces)

    async def finish(self) -> None:
        """Wait for the end of the call, and check that it succeeded."""
        assert await self._call.read() is grpc.aio.EOF
        assert await self._call.code() is grpc.StatusCode.OK

    async def failure(self) -> grpc.aio.AioRpcError:
        """Discard data until the call fails, and return the error."""
        try:
            while await self._call.read() is not grpc.aio.EOF:
                pass
            await self._call
        except grpc.aio.AioRpcError as error:
            return await self._end.error() or error
        raise AssertionError("the call did not fail")

    def cancel(self) -> None:
        self._call.cancel()


async def listen(
    agent: AgentProcess, sandbox: str, program: str, port: int, address: str = "127.0.0.1"
) -> Any:
    """Run a server in a sandbox; return its exec once the server has printed `up`."""
    call = agent.start_exec(sandbox, ["python3", "-c", program, address, str(port)])
    await call.read_until(b"up\n")
    return call
