"""Without TLS, only root and the users of the daemons can call an agent."""

import asyncio
import os

import grpc

from tests import needs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.tokens import call, methods

NOBODY = 65534


def _reasons(address: str, user: int) -> dict[str, str]:
    """Call each method as a user, and return the reasons of the errors."""
    os.seteuid(user)
    try:
        # A connection of its own, which belongs to this user.
        options = (("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0))
        with grpc.insecure_channel(address, options) as channel:
            found = {method.path: call(channel, method) for method in methods(channel)}
            return {path: error.reason if error else "" for path, error in found.items()}
    finally:
        os.seteuid(0)


@needs.root
async def test_other_users_of_the_machine_cannot_call_an_agent(fake_agent: AgentProcess) -> None:
    refused = await asyncio.to_thread(_reasons, fake_agent.address, NOBODY)
    allowed = await asyncio.to_thread(_reasons, fake_agent.address, 0)
    services = {path for path in refused if path.startswith("/prism.")}
    assert "/prism.agent.v1.AgentService/Exec" in services
    need_grants = {path for path in services if ".DirectService/" in path}
    assert {refused[path] for path in need_grants} == {"USE_CONTROL_PLANE"}
    assert {refused[path] for path in services - need_grants} == {"PERMISSION_DENIED"}
    assert "PERMISSION_DENIED" not in {allowed[path] for path in services}
