"""Sandboxes in private networks, and a server that they can run."""

from prism.sandbox.v1 import sandbox_pb2 as pb

from tests.rigs.agent.process import AgentProcess

#: Answers each TCP connection and each UDP packet on port 80 with the address of the client.
SERVER = """
import socket, threading
tcp = socket.create_server(("", 80))
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
udp.bind(("", 80))
print("up", flush=True)
def answer():
    while True:
        _, peer = udp.recvfrom(100)
        udp.sendto(peer[0].encode(), peer)
threading.Thread(target=answer).start()
while True:
    connection, peer = tcp.accept()
    connection.sendall(peer[0].encode())
    connection.close()
"""
#: The first sandbox of a network gets this address.
FIRST = "198.18.1.1"


def member(network: str, *hostnames: str) -> pb.SandboxSpec:
    """Return the spec of a sandbox in a private network."""
    private = pb.PrivateNetwork(name=network, hostnames=hostnames)
    return pb.SandboxSpec(network=pb.Network(private=private))


async def serve(agent: AgentProcess, sandbox: str) -> None:
    await agent.start_exec(sandbox, ["python3", "-c", SERVER]).read_until(b"up")
