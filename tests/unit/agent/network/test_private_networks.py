"""The listener through which other sandboxes reach a virtual machine."""

import contextlib
import os
import socket
from pathlib import Path

from prism_agent.linux.network_namespace import enter_new_network_namespace, run_in_new_thread
from prism_agent.network.policy import MODEL_PORT, PROXY_PORTS
from prism_agent.network.private_networks import listen_on_all_ports
from tests import needs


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
