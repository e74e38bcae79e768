"""Programs connect to a port on which the node listens."""

from typing import Any

from prism.sandbox.v1 import sandbox_pb2

from tests.rigs.agent.port_connection import ECHO_SERVER, PortConnection, listen
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import failure

pytestmark = SHARED_LOOP

_CLIENT = """
import socket, sys, time
connections = [socket.create_connection((sys.argv[1], int(sys.argv[2]))) for _ in range(3)]
print("up", flush=True)
for each in connections:
    each.sendall(each.makefile("rb").read().upper())
    each.close()
try:
    while True:
        socket.create_connection((sys.argv[1], int(sys.argv[2]))).close()
        time.sleep(0.05)
except ConnectionError:
    print("closed", flush=True)
"""


async def test_each_connection_is_taken_once_and_the_port_closes_with_the_call(
    agent: AgentProcess, sandbox: str
) -> None:
    def start(port: int) -> Any:
        return agent.stub.ReverseForward(
            sandbox_pb2.ReverseForwardRequest(sandbox=sandbox, port=port)
        )

    server = await listen(agent, sandbox, ECHO_SERVER, 8001)
    call = start(80)
    assert not (await call.read()).connection
    outsider = PortConnection(agent.stub, sandbox, 80)
    assert (await failure(outsider.connect())).reason == "PORT_CLOSED"
    for port, origin in ((80, "caller"), (8001, "sandbox")):
        error = await failure(start(port).read())
        assert error.reason == "PORT_IN_USE"
        assert error.origin == origin
    client = await listen(agent, sandbox, _CLIENT, 80)
    for key in [(await call.read()).connection for _ in range(3)]:
        await failure(PortConnection(agent.stub, "other", 0, key).connect())
        await failure(PortConnection(agent.stub, sandbox, 80, key).connect())  # as with a ticket
        taken = await PortConnection(agent.stub, sandbox, 0, key).connect()
        await failure(PortConnection(agent.stub, sandbox, 0, key).connect())
        await taken.send(b"a" * 500_000)
        await taken.send_eof()
        assert await taken.receive_all() == b"A" * 500_000
        await taken.finish()
    call.cancel()
    await client.read_until(b"closed\n")
    server.cancel()
    client.cancel()
