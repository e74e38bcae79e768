"""Calls to one or many agents on behalf of clients: options, errors, and streams to them."""

import asyncio
import contextlib
import functools
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable
from typing import Any, Final, TypeVar, cast

import grpc.aio
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from prism.image.v1 import image_pb2

from prism_contract.errors import (
    InvalidArgumentError,
    NodeUnreachableError,
    NotLeaderError,
    PermissionDeniedError,
    PrismError,
)
from prism_contract.rpc import tls
from prism_contract.rpc.call_end import CallEnd
from prism_contract.rpc.status import RemoteError, failure_from_metadata, from_peer_error, to_status
from prism_control.calls import validation
from prism_control.calls.agent_answers import check_answer
from prism_control.calls.forward import Context, forwarded_metadata, time_left_s
from prism_control.calls.shared_channels import start_call
from prism_control.state.machine import Machine
from prism_control.state.nodes import NodeRow, NodeState
from prism_daemon_base import caller
from prism_daemon_base.grpc_server.call import ServerCall

Response = TypeVar("Response")
Answer = TypeVar("Answer")

#: Timeout for a short call to an agent, which normally takes milliseconds.
AGENT_TIMEOUT_S: Final = 5.0
#: Maximum number of nodes that are called concurrently.
_CALLS_MAX: Final = 64


def call_options(timeout_s: float | None) -> dict[str, Any]:
    """Return the arguments for a call to an agent: its timeout, and the caller's metadata.

    The agent needs the client for its per-client limits, and the other metadata for its logs.
    """
    return {"timeout": timeout_s, "metadata": caller.agent_metadata()}


async def call_agent(call: Awaitable[Response], node_name: str) -> Response:
    """Return the response to a call.

    Raises:
        RemoteError: The agent reported an error.
        NodeUnreachableError: The agent does not answer.
        WrongAnswerError: The response is not valid.
    """
    try:
        response: Any = await call
    except grpc.aio.AioRpcError as error:
        raise agent_error(error, node_name) from None
    await check_answer(response, node_name)
    return cast("Response", response)


def open_call(
    channel: grpc.aio.Channel,
    method: str,
    requests: Message | AsyncIterator[Message | bytes],
    context: Context,
) -> Any:
    """Call a method of an agent on behalf of a client. Its responses stay encoded.

    Args:
        channel: Channel to the agent.
        method: "/package.Service/Method".
        requests: The message of the client, or all of them if the method takes several.
        context: The client's call; its deadline applies.
    """
    kind = method_kind(method)
    timeout_s = time_left_s(context) if kind == "unary_unary" else context.time_remaining()
    start = getattr(channel, kind)(method, request_serializer=encode)
    return _start(channel, requests, functools.partial(start, **call_options(timeout_s)))


def _start(
    channel: grpc.aio.Channel,
    requests: Message | AsyncIterator[Message | bytes],
    start: Callable[[Any], Any],
) -> Any:
    """Start a call with the messages of a client.

    Most execs end while the request stream is still open. This function hides the cancellation of
    that stream, because gRPC would format a traceback for each one.
    """

    async def until_end(messages: AsyncIterator[Any]) -> AsyncIterator[Any]:
        try:
            async for message in messages:
                yield message
        except asyncio.CancelledError:
            # The server must not mistake the cancellation for the end of the requests.
            if not call.done():
                raise

    outgoing = until_end(requests) if isinstance(requests, AsyncIterator) else requests
    call = start_call(channel, requests, lambda: start(outgoing))
    return call


async def call_leader(
    leader: grpc.aio.Channel,
    method: str,
    requests: Message | AsyncIterator[Message | bytes],
    context: Context,
) -> AsyncGenerator[bytes, None]:
    """Forward a streaming call to the leader, and yield its encoded responses.

    The arguments are those of `open_call`.
    """
    start = getattr(leader, method_kind(method))(method, request_serializer=encode)
    metadata = forwarded_metadata(caller.metadata.get())
    timeout_s = context.time_remaining()
    call = _start(leader, requests, functools.partial(start, timeout=timeout_s, metadata=metadata))
    try:
        async with contextlib.aclosing(pass_on(call, "")) as responses:
            async for response in responses:
                yield response
    except NodeUnreachableError:
        raise NotLeaderError("the connection to the leader was lost", retry_after_s=1.0) from None


def find_method(method: str) -> MethodDescriptor:
    """Return the description of "/package.Service/Method"."""
    found: MethodDescriptor = descriptor_pool.Default().FindMethodByName(
        method[1:].replace("/", ".")
    )
    return found


@functools.cache
def method_kind(method: str) -> str:
    """Return the name that gRPC gives to a method's kind, such as unary_stream."""
    found = find_method(method)
    sides = found.client_streaming, found.server_streaming
    return "_".join("stream" if side else "unary" for side in sides)


def encode(message: Message | bytes) -> bytes:
    """Return the bytes of a message, which may be encoded already."""
    return message if isinstance(message, bytes) else message.SerializeToString()


async def pass_on(
    call: Any, node_name: str, end: CallEnd | None = None
) -> AsyncGenerator[Any, None]:
    """Yield the responses of a call to an agent, and cancel the call when the client is gone.

    Args:
        call: The call.
        node_name: The agent's node, for errors.
        end: Provides the final status of the call; None means that the call has just been started.

    Raises:
        RemoteError: The agent reported an error.
        NodeUnreachableError: The agent does not answer.
        WrongAnswerError: The method has one response, and it is missing.
    """
    end = end or CallEnd(call)
    try:
        if (failure := await early_failure(call)) is not None:
            raise failure
        if isinstance(call, Awaitable):  # the method has one response
            response = await call
            if response is None:  # the call has ended without one
                await check_answer(None, node_name)
            yield response
            return
        async for response in call:
            yield response
    except grpc.aio.AioRpcError as error:
        # If the client was still sending, `error` can hide how the agent has ended the call.
        status = await end.error()
        if status is not None or isinstance(call, Awaitable):
            raise agent_error(status or error, node_name) from None
    finally:
        call.cancel()


async def only(responses: AsyncIterator[Response]) -> Response:
    """Return the response of a method that has only one."""
    (response,) = [each async for each in responses]
    return response


async def read_first(requests: AsyncIterator[Any], context: ServerCall) -> Any:
    """Return the first message of a client. The others stay encoded.

    Raises:
        InvalidArgumentError: The client has sent none.
    """
    first = await anext(requests, None)
    if first is None:
        raise InvalidArgumentError("this call needs at least one message")
    context.leave_encoded()
    return first


async def chain(first: Message, rest: AsyncIterator[Any]) -> AsyncIterator[Any]:
    """Yield a client's first message, which was read already, and then the other messages."""
    yield first
    async for request in rest:
        yield request


async def early_failure(call: grpc.aio.Call) -> RemoteError | None:
    """Wait for the initial metadata of an agent's response; return the failure in it, or None.

    An agent reports a failure there while the client still sends, before the call ends.
    """
    return failure_from_metadata(await call.initial_metadata())


def agent_error(error: grpc.aio.AioRpcError, node_name: str) -> RemoteError | NodeUnreachableError:
    """Return the error for a client whose call to an agent failed."""
    remote = from_peer_error(error, f"prism-agent on node {node_name}")
    # An UNAVAILABLE without ErrorInfo does not come from the agent: the connection failed.
    if remote.reason == "UNAVAILABLE":
        return NodeUnreachableError(remote.message, retry_after_s=1.0)
    return remote


def find_node(machine: Machine, node: str) -> NodeRow:
    """Return the node with an id or name from a request."""
    return machine.find_node(validation.check_reference(node, "node"))


def ready_nodes(machine: Machine) -> list[NodeRow]:
    """Return the nodes whose agents answer."""
    return [row for row in machine.nodes() if row.state is NodeState.READY]


async def ask_nodes(
    machine: Machine, node: str, ask: Callable[[NodeRow], Awaitable[Answer]]
) -> tuple[list[Answer], list[image_pb2.NodeFailure]]:
    """Ask the agent of one node, or of all nodes that are READY.

    Args:
        machine: The nodes.
        node: Id or name of the node; empty means all.
        ask: Asks one agent.

    Returns:
        The answers and the failures, in the order of the nodes' names.

    Raises:
        PrismError: `node` names a node, and it failed.
    """
    if node:
        return [await ask(find_node(machine, node))], []
    return await ask_some(ready_nodes(machine), ask)


async def ask_some(
    nodes: Iterable[NodeRow], ask: Callable[[NodeRow], Awaitable[Answer]]
) -> tuple[list[Answer], list[image_pb2.NodeFailure]]:
    """Ask the agents of some nodes. Arguments and result are those of `ask_nodes`."""
    answers: dict[str, Answer | image_pb2.NodeFailure] = {}

    async def ask_one(row: NodeRow) -> None:
        answers[row.name] = await or_failure(row, ask(row))

    await for_each_node(nodes, ask_one, _CALLS_MAX)
    ordered = [answer for _, answer in sorted(answers.items())]
    return (
        [each for each in ordered if not isinstance(each, image_pb2.NodeFailure)],
        [each for each in ordered if isinstance(each, image_pb2.NodeFailure)],
    )


async def or_failure(node: NodeRow, call: Awaitable[Answer]) -> Answer | image_pb2.NodeFailure:
    """Return the result of a call to an agent, or a `NodeFailure` if the call fails."""
    try:
        return await call
    except PrismError as error:
        status = to_status(error)
        return image_pb2.NodeFailure(
            node_id=node.id,
            node_name=node.name,
            code=status.code,
            reason=error.reason,
            message=error.message,
        )


async def for_each_node(
    nodes: Iterable[NodeRow], work: Callable[[NodeRow], Awaitable[None]], at_once: int
) -> None:
    """Run `work` for each node, for at most `at_once` nodes at the same time."""
    slots = asyncio.Semaphore(at_once)

    async def run(node: NodeRow) -> None:
        async with slots:
            await work(node)

    async with asyncio.TaskGroup() as tasks:
        for node in nodes:
            tasks.create_task(run(node))


def authenticate_node(node: NodeRow, context: Context) -> None:
    """Check that the caller is the agent of a node, as far as certificates can prove it.

    Raises:
        PermissionDeniedError: Its certificate is for another node, or for none.
    """
    is_named = caller.require_node(context, node.name)
    if tls.is_enabled() and not is_named and node.is_certified:
        raise PermissionDeniedError(f"this certificate does not name the node {node.name}")
