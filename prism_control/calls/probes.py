"""Asks an agent whether it answers, and whether a sandbox runs on it."""

import asyncio
from collections.abc import Sequence
from typing import Final
from weakref import WeakKeyDictionary

import grpc
from prism.agent.v1 import agent_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2

from prism_contract.errors import DeadlineError, NodeUnreachableError, PrismError
from prism_control.calls.agent_calls import call_agent, call_options
from prism_control.calls.context import ApiContext
from prism_control.state.model import SandboxRow
from prism_control.state.nodes import NodeRow

#: The timeout of a probe, which normally takes milliseconds.
TIMEOUT_S: Final = 2.0
#: The pause between two probes of a silent agent.
_PAUSE_S: Final = 0.25
#: By the channel to a silent agent: the loop time of the next probe. Hundreds of calls may wait for
#: one agent, so only one of them probes it.
_next_probe_s: Final[WeakKeyDictionary[grpc.aio.Channel, float]] = WeakKeyDictionary()


async def usages(
    api: ApiContext, row: SandboxRow, *, with_history: bool = False, with_ports: bool = True
) -> Sequence[sandbox_pb2.SandboxUsage]:
    """Return the resource usage of a sandbox from its agent; empty if it does not run."""
    if (node := api.machine().node(row.node_id)) is None:
        return ()
    request = sandbox_pb2.MeasureSandboxesRequest(
        sandbox_ids=[row.id], with_history=with_history, with_ports=with_ports
    )
    try:
        return await _measure(api, node, request)
    except PrismError:
        return ()


async def agent_answers(api: ApiContext, node: NodeRow, sandbox_id: str) -> bool:
    """Return whether the agent of a node answers a question about a sandbox."""
    channel = api.channel_to(node)
    loop = asyncio.get_running_loop()
    if channel in _next_probe_s:
        if loop.time() < _next_probe_s[channel]:
            return False
        _next_probe_s[channel] = loop.time() + TIMEOUT_S
    try:
        await _measure(api, node, sandbox_pb2.MeasureSandboxesRequest(sandbox_ids=[sandbox_id]))
    except PrismError as error:
        if error.reason in (NodeUnreachableError.reason, DeadlineError.reason):
            _next_probe_s[channel] = loop.time() + _PAUSE_S
            return False
    _next_probe_s.pop(channel, None)
    return True


async def _measure(
    api: ApiContext, node: NodeRow, request: sandbox_pb2.MeasureSandboxesRequest
) -> Sequence[sandbox_pb2.SandboxUsage]:
    agent = agent_pb2_grpc.AgentServiceStub(api.channel_to(node))
    call = agent.MeasureSandboxes(request, **call_options(TIMEOUT_S))
    return (await call_agent(call, node.name)).usages
