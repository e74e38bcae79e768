"""The devices of private networks, and the listener of a virtual machine."""

import asyncio
import contextlib
import itertools
import os
import socket
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.linux.network_namespace import (
    enter_new_network_namespace,
    open_socket,
    run_in_new_thread,
)
from prism_agent.network import tools
from prism_agent.network.policy import MODEL_PORT, PROXY_PORTS
from prism_agent.network.private_networks import PrivateNetworks, listen_on_all_ports
from tests import needs
from tests.rigs.waiting import WAIT_S


def _new_namespace() -> int:
    enter_new_network_namespace()
    tools.ip("link set dev lo up\n")
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


@needs.agent_rights
@needs.programs("ip")
async def test_sandboxes_join_without_a_process_also_at_the_address_of_an_ended_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with contextlib.ExitStack() as stack:
        namespaces = {name: await run_in_new_thread(_new_namespace) for name in "abcdef"}
        for descriptor in namespaces.values():
            stack.callback(os.close, descriptor)
        monkeypatch.setattr(subprocess, "Popen", Mock(side_effect=AssertionError))
        networks = PrivateNetworks(lambda name: os.dup(namespaces[name]))
        networks.problem = None
        records = {name: Mock(sandbox_id=name) for name in namespaces}
        for name in "abcde":
            networks.reserve(records[name], pb.PrivateNetwork(name="shop"))
        await asyncio.gather(*map(networks.join, "abcde"))
        await networks.leave("a", lambda: None)  # its devices stay
        networks.reserve(records["f"], pb.PrivateNetwork(name="shop"))
        await networks.join("f")
        assert records["f"].address == records["a"].address
        for source, target in itertools.product("bcdef", repeat=2):
            with (
                await open_socket(namespaces[target], socket.AF_INET) as server,
                await open_socket(namespaces[source], socket.AF_INET) as client,
            ):
                server.bind((records[target].address, 0))
                server.listen()
                client.settimeout(WAIT_S)
                client.connect(server.getsockname())
                assert client.getsockname()[0] == records[source].address


@needs.root
@needs.programs("nft")
async def test_a_machine_can_have_a_private_network_and_a_model() -> None:
    def listen() -> None:
        enter_new_network_namespace()
        with contextlib.ExitStack() as stack:
            for port in (*PROXY_PORTS.values(), MODEL_PORT):
                stack.enter_context(socket.create_server(("", port), reuse_port=True))
            namespace = stack.enter_context(Path("/proc/thread-self/ns/net").open("rb"))
            os.close(listen_on_all_ports(Path(f"/proc/self/fd/{namespace.fileno()}")))

    await run_in_new_thread(listen)
