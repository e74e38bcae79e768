"""Answers a repeated call from the step that its first run has become (docs/adr/0251).

The sandbox's node knows the number of that step, but only a control node knows where its log is.
"""

import contextlib
from collections.abc import AsyncGenerator, Sequence
from typing import Any

from prism.agent.v1 import steps_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_contract.errors import NodeUnreachableError, PrismError, SandboxSavedError
from prism_contract.numerals import is_integer, parse_integer
from prism_contract.repeats import RESULT_IN_LOG
from prism_control.calls.agent_answers import WrongAnswerError
from prism_control.calls.agent_calls import call_agent, call_options
from prism_control.calls.context import ApiContext
from prism_control.data.histories.readers import READ_TIMEOUT_S, ask_readers, log_of, steps_of
from prism_control.encoding.logs import log_proto
from prism_control.state.nodes import NodeRow


async def or_stored_result(
    api: ApiContext, request: Any, responses: AsyncGenerator[bytes, None]
) -> AsyncGenerator[bytes, None]:
    """Yield the responses of a node, or the stored ones if the call has run already.

    Args:
        api: This control node.
        request: The first request, or its `start`. When the node is called, it names a sandbox of
            the caller by its id.
        responses: The call to the node.
    """
    try:
        async with contextlib.aclosing(responses):
            async for response in responses:
                yield response
    except PrismError as error:
        step = error.metadata.get("step", "")
        if error.reason != RESULT_IN_LOG or not is_integer(step):
            raise
        for response in await _read(api, request, parse_integer(step[:18])):
            yield response


async def _read(api: ApiContext, request: Any, step: int) -> Sequence[bytes]:
    machine = api.machine()
    history = machine.histories.rows.get(request.sandbox)
    streams = [it for it in history.streams if it.may_have(step)] if history else []
    if not streams:
        raise WrongAnswerError("the node of the sandbox has named a step that does not exist")
    log = log_of(machine, streams[0])
    received = getattr(request, "received", sandbox_pb2.ReceivedOutput())
    if not received.run:
        received = sandbox_pb2.ReceivedOutput(sequence=getattr(request, "after_sequence", 0))

    async def ask(node: NodeRow) -> steps_pb2.ReadResultResponse:
        wanted = steps_pb2.ReadResultRequest(
            log=log_proto(log, node.id), stream=streams[0].id, step=step, received=received
        )
        call = steps_of(api, node).ReadResult(wanted, **call_options(READ_TIMEOUT_S))
        return await call_agent(call, node.name)

    try:
        answer = await ask_readers(machine, log, ask)
    except PrismError as error:
        text = f"This call has run, but its result cannot be read: {error.message}"
        has_replica = log.store or any(map(machine.node, log.holders))
        if has_replica and error.reason != "HISTORY_FAILED":
            # Unlike SANDBOX_SAVED, this error uses up the time that a client waits.
            raise NodeUnreachableError(text, retry_after_s=1.0) from None
        answer = steps_pb2.ReadResultResponse(loss=text)
    if answer.responses:
        return answer.responses
    # The sandbox's node records the loss, and raises its error.
    row = api.machine().sandbox_by_id(request.sandbox)
    if row is not None and (node := api.machine().node(row.node_id)) is not None:
        report = steps_pb2.CheckRecoveryRequest(sandbox_id=row.id, loss=answer.loss[:500])
        call = steps_of(api, node).CheckRecovery(report, **call_options(READ_TIMEOUT_S))
        await call_agent(call, node.name)
    raise SandboxSavedError("the sandbox moves to another node: repeat the call")
