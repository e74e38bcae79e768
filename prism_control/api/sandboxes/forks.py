"""ForkSandbox: takes a temporary snapshot, and creates sandboxes from it.

The commit that adds the snapshot also creates all forks, or none. The snapshot has no name, and the
forks are its only references. So a client that ends midway leaves no snapshot behind.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from prism_contract import limits
from prism_contract.errors import InvalidArgumentError
from prism_contract.image_names import SNAPSHOT, fork_name
from prism_contract.names import generate_name
from prism_contract.specs import inherit
from prism_control.api.sandboxes.name_holders import free_names
from prism_control.api.sandboxes.requests import (
    COMMAND_BYTES,
    create_command,
    new_sandbox_id,
    with_memory_of,
)
from prism_control.api.sandboxes.specs import check_spec_size, with_parent
from prism_control.calls import validation
from prism_control.calls.context import ApiContext, commit, current_project, latest_machine
from prism_control.calls.forward import Context, time_left_s
from prism_control.calls.gate import use_disk
from prism_control.calls.waiter import SandboxWaiter
from prism_control.data import records
from prism_control.data.histories.first_files import protect_creates
from prism_control.data.quota import StoredQuota
from prism_control.data.snapshots.saving import save_disk
from prism_control.encoding.rows import sandbox_proto, spec_proto
from prism_control.state.commands import CreateGang, CreateSandbox, Member
from prism_control.state.model import SandboxRow
from prism_control.state.results import GangOk, Ok, Result
from prism_control.state.sizes import spec_bytes

#: The response repeats the spec for each fork, and must fit into a message of 4 MiB.
_SPECS_BYTES_MAX: Final = 3 * limits.MIB


def check_fork(request: pb.ForkSandboxRequest) -> None:
    """Validate the fields that need no state, and fill in the count and the request id.

    Raises:
        InvalidArgumentError: A field is invalid.
    """
    validation.check_reference(request.sandbox, "sandbox")
    request.request_id = validation.ensure_request_id(request.request_id)
    request.count = request.count or 1
    if not 1 <= request.count <= limits.BATCH_ITEMS_MAX:
        raise InvalidArgumentError(
            f"count: must be 1 to {limits.BATCH_ITEMS_MAX}, not {request.count}", field="count"
        )
    for name, maximum in (
        ("volumes", limits.VOLUMES_PER_SANDBOX_MAX),
        ("mounts", limits.MOUNTS_MAX),
        ("secrets", limits.SECRETS_PER_SANDBOX_MAX),
    ):
        validation.check_count(len(getattr(request.spec, name)), maximum, f"spec.{name}")
    check_spec_size(request.spec.ByteSize())
    if request.spec.image:
        raise InvalidArgumentError(
            "spec.image: a fork has the image of the original; leave it empty", field="spec.image"
        )


class ForkHandler:
    """Serves ForkSandbox on the leader.

    One command adds both the snapshot and the forks. Only the pins of the forks keep the snapshot.
    """

    def __init__(self, api: ApiContext, waiter: SandboxWaiter, quota: StoredQuota) -> None:
        self._api = api
        self._waiter = waiter
        self._quota = quota

    async def fork(
        self, request: pb.ForkSandboxRequest, context: Context
    ) -> pb.ForkSandboxResponse:
        """Create all forks or none. A retried request returns the forks of its first attempt."""
        machine = await latest_machine(self._api, context)
        earlier_answer = machine.answer_to(_request_id(request, 1), current_project())
        response = pb.ForkSandboxResponse()
        if isinstance(earlier_answer, Ok):
            # The state machine compares the requests, and creates nothing. It uses these ids and
            # names only if the request ids expire before the command is applied.
            members = [
                Member(*each, new_sandbox_id(self._api.region()), generate_name())
                for each in _identities(request)
            ]
            command = CreateGang(tuple(members), earlier_answer.sandbox.spec, current_project())
            size = COMMAND_BYTES * len(members) + spec_bytes(command.spec)
            rows = _forks_of(await commit(self._api, command, size))
        else:
            create = partial(self._create, request, response, context)
            rows = await use_disk(self._api, context, request.sandbox, create)
        deadline_s = asyncio.get_running_loop().time() + time_left_s(context)
        await protect_creates(self._api, rows, deadline_s)
        # Usually the same log entry has placed the sandboxes too, so their rows have changed.
        latest = (self._api.machine().sandbox_by_id(row.id) or row for row in rows)
        response.sandboxes.extend(map(sandbox_proto, latest))
        if response.ByteSize() > _SPECS_BYTES_MAX:
            # The refusals of nodes can add more than a kilobyte to each fork that waits.
            for sandbox in response.sandboxes:
                sandbox.ClearField("placement")
        return response

    async def _create(
        self,
        request: pb.ForkSandboxRequest,
        response: pb.ForkSandboxResponse,
        context: Context,
        original: SandboxRow,
    ) -> Sequence[SandboxRow]:
        api = self._api
        # Each attempt has its own snapshot. The forks show its name as their image, so users can
        # see where they come from.
        snapshot_name = fork_name(original.name)
        inherited = pb.SandboxSpec() if request.only_disk else spec_proto(original.spec)
        spec = inherit(inherited, request.spec)
        if not request.spec.HasField("parent"):
            spec.ClearField("parent")  # that of the original
        spec.image = f"{SNAPSHOT}{snapshot_name}"
        # Validate the request before the disk is saved, which can take a long time.
        creates, size = self._commands(request, spec)
        deadline_s = asyncio.get_running_loop().time() + time_left_s(context)
        await free_names(api, self._waiter, creates, deadline_s)
        self._check_quota(creates)

        snapshot_request = snapshot_pb2.CreateSnapshotRequest(
            name=snapshot_name,
            kind=snapshot_pb2.SNAPSHOT_KIND_FORK,
            without_memory=request.without_memory or request.only_disk or spec.without_memory,
            require_memory=request.require_memory,
        )
        snapshot_request.data_bytes_max = await self._quota.room_for_snapshot(current_project())
        async with records.leased(api, original.id) as lease:
            saved, save = await save_disk(
                api, lease, original, snapshot_request, time_left_s(context)
            )
            response.why_no_memory = saved.why_no_memory
            # `only_disk` inherits no limit, but a disk cannot shrink.
            has_grown = saved.disk_bytes > creates[0].spec.disk_bytes
            if has_grown and not request.spec.limits.disk_bytes:
                spec.limits.disk_bytes = saved.disk_bytes
                creates, size = self._commands(request, spec)
            reference = save.rows[0].reference
            api.expect_image(original.node_id, reference)
            members = [
                Member(it.request_id, it.fingerprint, it.sandbox_id, it.name) for it in creates
            ]
            shared_spec = with_memory_of(creates[0].spec, saved, api.machine())
            parent = saved.spec.parent
            shared_spec = with_parent(shared_spec, parent.sandbox_id, parent.step)
            shared_spec = replace(shared_spec, image_object=reference)
            # The forks can restart on other nodes, so the snapshot must survive the loss of this
            # node.
            if shared_spec.reschedules:
                save = replace(save, rows=(replace(save.rows[0], copies=api.copies_wanted),))
            command = CreateGang(tuple(members), shared_spec, creates[0].project, save)
            return _forks_of(await self._quota.admit(save, command, size + records.size_of(save)))

    def _commands(
        self, request: pb.ForkSandboxRequest, spec: pb.SandboxSpec
    ) -> tuple[list[CreateSandbox], int]:
        """Return a command for each fork, and their size. Raises an InvalidArgumentError."""
        create_request = pb.CreateSandboxRequest(spec=spec, near=request.near)
        # The response has the complete spec, for example with the hosts of the secrets.
        complete = create_command(create_request, self._api.machine())[0].spec
        if (size := spec_proto(complete).ByteSize()) * request.count > _SPECS_BYTES_MAX:
            raise InvalidArgumentError(
                f"count: the spec has {size} bytes, so make at most {_SPECS_BYTES_MAX // size} "
                "forks in a call",
                field="count",
            )
        creates = []
        for number, (request_id, fingerprint) in enumerate(_identities(request), 1):
            is_numbered = request.name and request.count > 1
            create_request.name = f"{request.name}-{number}" if is_numbered else request.name
            create, _ = create_command(create_request, self._api.machine(), self._api.region())
            creates.append(replace(create, request_id=request_id, fingerprint=fingerprint))
        return creates, size + COMMAND_BYTES * request.count

    def _check_quota(self, creates: Sequence[CreateSandbox]) -> None:
        """Raise QuotaExceededError early if the commit would, to avoid saving the disk in vain."""
        machine = self._api.machine()
        (*others, last) = creates
        if machine.is_answered(last.request_id, last.project):
            # A concurrent attempt of the same request has just created the forks.
            return
        if refused := machine.quota_refusal(last.project, last.spec, (it.spec for it in others)):
            raise refused.error()


def _forks_of(result: Result) -> Sequence[SandboxRow]:
    return result.sandboxes if isinstance(result, GangOk) else ()


def _request_id(request: pb.ForkSandboxRequest, number: int) -> str:
    """Return the request id of one fork."""
    return f"{request.request_id}/fork-{number}"


def _identities(request: pb.ForkSandboxRequest) -> list[tuple[str, bytes]]:
    """Return the request id and the fingerprint of each fork."""
    fingerprint = validation.fingerprint(request)
    return [(_request_id(request, each), fingerprint) for each in range(1, request.count + 1)]
