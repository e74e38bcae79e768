"""BatchCreateSandboxes and BatchDeleteSandboxes: many items in a call, each with a result."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Final, TypeAlias, TypeVar

from msgspec.structs import replace
from prism.sandbox.v1 import sandbox_pb2

from prism_contract import limits, names
from prism_contract.errors import InvalidArgumentError, OutcomeUnknownError, PrismError
from prism_contract.rpc.status import to_status
from prism_control.api.sandboxes.name_holders import free_names, wait_created
from prism_control.api.sandboxes.requests import (
    COMMAND_BYTES,
    create_command,
    delete_command,
    row_of,
)
from prism_control.batching.admission import AdmissionControl
from prism_control.calls import validation
from prism_control.calls.context import ApiContext, current_project
from prism_control.calls.forward import NOT_PROPOSED, SAFE_TO_RESEND
from prism_control.calls.waiter import SandboxWaiter
from prism_control.data.histories.first_files import protect_creates
from prism_control.data.quota import StoredQuota
from prism_control.encoding.row_bytes import encode_results
from prism_control.state.commands import Command, CreateGang, CreateSandbox, Member
from prism_control.state.model import NO_SUITABLE_NODE, SandboxRow, SandboxState
from prism_control.state.results import GangOk, Refused
from prism_control.state.sizes import spec_bytes
from prism_control.state.specs import Gang, Spec, plain_name
from prism_daemon_base import caller, loop_turns, tracing

#: Size limit of a request. With the request ids that are added, it must fit into a message.
_REQUEST_BYTES_MAX: Final = 3 * limits.MIB
#: Size limit of a response. A larger response is sent without some fields of the specs.
_RESPONSE_BYTES_MAX: Final = 3 * limits.MIB
#: Time reserved at the end of a call to encode a thousand results.
_ENCODING_MARGIN_S: Final = 0.2
#: Items in a chunk: about a millisecond of work. Smaller chunks would delay a batch, because under
#: load an iteration of the event loop takes some milliseconds.
_CHUNK_ITEMS: Final = 200

T = TypeVar("T")
U = TypeVar("U")
_Outcome: TypeAlias = SandboxRow | PrismError
#: A command and its approximate encoded size in bytes.
_SizedCommand: TypeAlias = tuple[Command, int]


async def _in_chunks(function: Callable[[Sequence[T]], Iterable[U]], items: Sequence[T]) -> list[U]:
    """Call a function with each chunk of the items. Between chunks, other calls are served."""
    results: list[U] = []
    for begin in range(0, len(items), _CHUNK_ITEMS):
        if begin:
            await asyncio.sleep(0)
        results += function(items[begin : begin + _CHUNK_ITEMS])
    return results


class BatchHandler:
    """Serves the two batch calls on the leader. Responses are returned as encoded bytes."""

    def __init__(self, api: ApiContext, waiter: SandboxWaiter, quota: StoredQuota) -> None:
        self._api = api
        self._waiter = waiter
        self._quota = quota
        #: Deletes have their own admission control, so they never wait for creates.
        self._deletes = AdmissionControl()

    async def create(
        self, request: sandbox_pb2.BatchCreateSandboxesRequest, left_s: float
    ) -> bytes:
        """Create sandboxes; return an encoded BatchCreateSandboxesResponse."""
        deadline_s = asyncio.get_running_loop().time() + left_s - _ENCODING_MARGIN_S
        requests = list(request.requests)
        commands = self._quota.check_creates(await create_commands(requests, self._api))
        valid = [
            each[0]
            for each in commands
            if not isinstance(each, PrismError) and isinstance(each[0], CreateSandbox)
        ]
        if tracing.is_enabled():
            # The starts of these sandboxes become a part of the current trace.
            for each in valid:
                tracing.remember(each.sandbox_id)
        await free_names(self._api, self._waiter, valid, deadline_s)
        if request.all_or_nothing or request.spread:
            outcomes = await self._submit_gang(request, commands)
        else:
            outcomes = await self._submit(commands)
        created = (it for it in outcomes if isinstance(it, SandboxRow))
        await protect_creates(self._api, created, deadline_s)
        started = (
            outcome.id
            for item, outcome in zip(requests, outcomes, strict=True)
            if item.wait_until == sandbox_pb2.WAIT_UNTIL_STARTED and isinstance(outcome, SandboxRow)
        )
        await self._waiter.wait_started(started, deadline_s)
        machine = self._api.machine()
        gang = [it.id for it in outcomes if request.all_or_nothing and isinstance(it, SandboxRow)]
        for position, item in enumerate(requests):
            outcome = outcomes[position]
            if isinstance(outcome, SandboxRow):
                # Usually the same log entry has placed the sandbox too, so its row has changed.
                outcome = outcomes[position] = machine.sandbox_by_id(outcome.id) or outcome
            if item.wait_until == sandbox_pb2.WAIT_UNTIL_READY and isinstance(outcome, SandboxRow):
                try:
                    outcomes[position] = await wait_created(
                        self._api,
                        self._waiter,
                        outcome,
                        deadline_s,
                        waits_for_node=item.wait_for_node,
                        gang=gang,
                    )
                except PrismError as error:
                    outcomes[position] = error
                    if gang and error.reason == NO_SUITABLE_NODE:
                        outcomes = [error if self._is_deleted(it) else it for it in outcomes]
        return await _encode_response(outcomes, _without_details)

    async def delete(
        self, request: sandbox_pb2.BatchDeleteSandboxesRequest, left_s: float
    ) -> bytes:
        """Delete sandboxes; return an encoded BatchDeleteSandboxesResponse."""
        deadline_s = asyncio.get_running_loop().time() + left_s - _ENCODING_MARGIN_S
        requests = list(request.requests)
        await self._deletes.admit_deletes(len(requests), current_project(), caller.client.get())
        outcomes = await self._submit(await _in_chunks(_delete_commands, requests))
        for position, item in enumerate(requests):
            outcome = outcomes[position]
            if item.wait and isinstance(outcome, SandboxRow):
                try:
                    outcomes[position] = await self._waiter.wait_deleted(outcome, deadline_s)
                except PrismError as error:
                    outcomes[position] = error
        return await _encode_response(outcomes, _without_large_fields)

    def _is_deleted(self, outcome: _Outcome) -> bool:
        if isinstance(outcome, PrismError):
            return False
        row = self._api.machine().sandbox_by_id(outcome.id)
        return row is None or row.state is SandboxState.DELETED

    async def _submit_gang(
        self,
        request: sandbox_pb2.BatchCreateSandboxesRequest,
        items: Sequence[_SizedCommand | PrismError],
    ) -> list[_Outcome]:
        """Create identical sandboxes atomically: all or none.

        Raises:
            PrismError: No sandbox was created.
        """
        creates: list[CreateSandbox] = []
        for item in items:
            if isinstance(item, PrismError):
                raise item
            if isinstance(item[0], CreateSandbox):
                creates.append(item[0])
        if request.spread not in ("", "node"):
            raise InvalidArgumentError(
                f"spread: must be node, or empty, not {request.spread[:40]!r}", field="spread"
            )
        first = creates[0]
        # The image may have arrived between two items. The state machine resolves it again.
        specs = (replace(each.spec, image_object=first.spec.image_object) for each in creates)
        if first.spec.private is not None or any(each != first.spec for each in specs):
            raise InvalidArgumentError(
                "requests: with all_or_nothing or spread, all must have the same spec, without a "
                "private network",
                field="requests",
            )
        if request.spread and len(creates) > 1:
            _check_spread(first.spec)
        members = [
            Member(each.request_id, each.fingerprint, each.sandbox_id, each.name)
            for each in creates
        ]
        gang = Gang(names.generate_id("ga"), request.all_or_nothing, bool(request.spread))
        command = CreateGang(tuple(members), replace(first.spec, gang=gang), first.project)
        size = COMMAND_BYTES * len(members) + spec_bytes(command.spec)
        with tracing.span("commit"):
            result = await self._api.submit(command, size)
        if isinstance(result, Refused):
            raise result.error()
        return list(result.sandboxes) if isinstance(result, GangOk) else []

    async def _submit(self, items: Sequence[_SizedCommand | PrismError]) -> list[_Outcome]:
        """Propose the valid commands, and return the outcome of each item.

        Args:
            items: Commands, and errors of items that are invalid.

        Raises:
            PrismError: The forwarder must send the whole batch again. The request ids make sure
                that no item is done twice.
        """
        valid = [item for item in items if not isinstance(item, PrismError)]
        with tracing.span("commit"):
            results = iter(await self._api.submit_all(valid))
        outcomes: list[_Outcome] = []
        for item in items:
            if isinstance(item, PrismError):
                outcomes.append(item)
                continue
            result = next(results)
            if isinstance(result, PrismError):
                if result.reason in SAFE_TO_RESEND:
                    raise result
                outcomes.append(result)
                continue
            try:
                outcomes.append(row_of(result, item[0], self._api.machine()))
            except PrismError as error:
                outcomes.append(error)
        return outcomes


def _check_spread(spec: Spec) -> None:
    """Raise an InvalidArgumentError if all sandboxes with a spec must be on the same node."""
    if spec.volumes:
        name = plain_name(spec.volumes[0].name)
        why = f"the volume {name!r} is on one node at a time"
    elif names.NODE_LABEL in dict(spec.node_selector):
        why = "the options node and near select a single node"
    else:
        return
    raise InvalidArgumentError(
        f"spread: each sandbox needs a different node, but {why}: leave out one of the two options",
        field="spread",
    )


async def create_commands(
    requests: Iterable[sandbox_pb2.CreateSandboxRequest], api: ApiContext
) -> list[_SizedCommand | PrismError]:
    """Return the command and its size, or else the error, for each request. Others may run."""
    results: list[_SizedCommand | PrismError] = []
    known: dict[bytes, Spec] = {}
    machine = api.machine()
    region = api.region()
    for position, request in enumerate(requests):
        # A new spec with many rules takes as long as a whole chunk of equal specs.
        if (position and not position % _CHUNK_ITEMS) or loop_turns.is_over():
            await asyncio.sleep(0)
            known.clear()  # the state may have changed
        try:
            names.validate_request_id(request.request_id)
            if request.wait_for_quota:
                raise InvalidArgumentError(
                    "wait_for_quota: not possible in a batch: use CreateSandbox for each sandbox",
                    field="wait_for_quota",
                )
            results.append(create_command(request, machine, region, known))
        except PrismError as error:
            results.append(error)
    return results


def _delete_commands(
    requests: Iterable[sandbox_pb2.DeleteSandboxRequest],
) -> list[_SizedCommand | PrismError]:
    results: list[_SizedCommand | PrismError] = []
    for request in requests:
        try:
            names.validate_request_id(request.request_id)
            validation.check_reference(request.sandbox, "sandbox")
            results.append((delete_command(request), COMMAND_BYTES))
        except PrismError as error:
            results.append(error)
    return results


def check_batch(
    request: sandbox_pb2.BatchCreateSandboxesRequest | sandbox_pb2.BatchDeleteSandboxesRequest,
) -> None:
    """Check the size of a batch, and give a request id to each item that has none.

    Raises:
        InvalidArgumentError: The batch is empty, or has too many items or bytes.
    """
    count = len(request.requests)
    if not 1 <= count <= limits.BATCH_ITEMS_MAX:
        raise InvalidArgumentError(
            f"requests: must have 1 to {limits.BATCH_ITEMS_MAX} items, not {count}",
            field="requests",
        )
    size = request.ByteSize()
    if size > _REQUEST_BYTES_MAX:
        raise InvalidArgumentError(
            f"requests: must have at most {_REQUEST_BYTES_MAX} bytes, not {size}: send fewer items "
            "in a call",
            field="requests",
        )
    for one in request.requests:
        if not one.request_id:
            one.request_id = validation.ensure_request_id("")


async def _encode_response(
    outcomes: Sequence[_Outcome], shorten: Callable[[SandboxRow], SandboxRow]
) -> bytes:
    """Return the encoded response to a batch. If it is too large, apply `shorten` to each row."""

    def encode_short(chunk: Sequence[_Outcome]) -> tuple[bytes]:
        return _encode_outcomes(it if isinstance(it, PrismError) else shorten(it) for it in chunk)

    response = b"".join(await _in_chunks(_encode_outcomes, outcomes))
    if len(response) > _RESPONSE_BYTES_MAX:
        # The size of the request does not limit the response. A delete has only names, and a create
        # has neither the hosts of its secrets nor the refusals of nodes.
        response = b"".join(await _in_chunks(encode_short, outcomes))
    return response


def _encode_outcomes(outcomes: Iterable[_Outcome]) -> tuple[bytes]:
    """Return the encoded results of some items. The encoding is valid for both batch responses."""
    return (encode_results(map(_encode_error, outcomes)),)


def _without_details(row: SandboxRow) -> SandboxRow:
    """Clients go on to use a new sandbox, so keep all fields that its request has set."""
    secrets = tuple(replace(use, hosts=()) for use in row.spec.secrets)
    return replace(row, spec=replace(row.spec, secrets=secrets), placement=())


def _without_large_fields(row: SandboxRow) -> SandboxRow:
    for_agent = sandbox_pb2.SandboxSpec.FromString(row.spec.for_agent)
    for_agent.ClearField("env")
    for_agent.ClearField("start_command")
    for_agent.ClearField("mounts")
    spec = replace(
        row.spec,
        for_agent=for_agent.SerializeToString(),
        labels=(),
        node_selector=(),
        egress=None,
        private=None,
        volumes=(),
        image_mounts=(),
        secrets=(),
    )
    return replace(row, spec=spec)


def resolve_batch_retry(outcome: bytes) -> bytes:
    """Return the response to a batch that was sent again after an attempt with unknown outcome.

    An item that was not proposed this time may have been committed the first time. Its result
    becomes OUTCOME_UNKNOWN.
    """
    # Both batch responses have the results in the same field.
    response = sandbox_pb2.BatchCreateSandboxesResponse.FromString(outcome)
    unknown = OutcomeUnknownError(
        "the leader changed before the result was known: resend the same request_id"
    )
    for result in response.results:
        if result.reason in NOT_PROPOSED:
            result.code = to_status(unknown).code
            result.reason = unknown.reason
            result.message = f"{unknown.message}; the second attempt failed: {result.message}"
    return response.SerializeToString()


def failed_item(error: PrismError) -> sandbox_pb2.ItemResult:
    """Return the result of an item that has failed."""
    status = to_status(error)
    return sandbox_pb2.ItemResult(code=status.code, reason=error.reason, message=status.message)


def _encode_error(outcome: _Outcome) -> SandboxRow | bytes:
    """Return an error as an encoded ItemResult, and a row unchanged."""
    return failed_item(outcome).SerializeToString() if isinstance(outcome, PrismError) else outcome
