"""Finds the region that serves a call. Any control node takes calls for any region.

The region is taken from the first of these that is present: the prefix of the name of a sandbox
(`west/web`), the region in its id, the metadata `prism-region`. If a create names no single region,
`placing` chooses one.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from google.protobuf.message import Message
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import WrongStateError
from prism_contract.regions import HERE, is_region_pattern, tag_of_region, tag_of_sandbox
from prism_control.api.access.rules import ROLES
from prism_control.api.regions.calls import RegionCalls, no_region
from prism_control.api.sandboxes.batches import check_batch
from prism_control.calls.agent_calls import chain, method_kind
from prism_control.calls.context import current_project, wait_for_writes
from prism_control.calls.forward import REGION, time_left_s
from prism_control.state.machine import Machine
from prism_control.state.regions import RegionRow
from prism_daemon_base import caller
from prism_daemon_base.grpc_server.call import ServerCall

_EXCHANGE: Final = "/prism.region.v1.RegionExchange"
_SANDBOXES: Final = "/prism.sandbox.v1.SandboxService/"
_BATCH_DELETE: Final = f"{_SANDBOXES}BatchDeleteSandboxes"
#: Calls that store data of a project in a region. Creates are checked when their region is chosen.
_STORING_CALLS: Final = frozenset(
    {
        f"{_SANDBOXES}ForkSandbox",
        "/prism.volume.v1.VolumeService/CreateVolume",
        "/prism.secret.v1.SecretService/CreateSecret",
        "/prism.image.v1.ImageService/PullImage",
        "/prism.image.v1.ImageService/ImportImage",
        "/prism.image.v1.RegistryService/Login",
    }
)


class RegionRouter:
    """Finds out which region is to serve a call.

    Args:
        machine: Returns the replicated state.
        read_barrier: Returns when `machine` contains all writes that were acknowledged before.
        here: Returns the name of this region; empty if this cluster is not a region.
        calls: Passes calls on.
    """

    def __init__(
        self,
        machine: Callable[[], Machine],
        read_barrier: Callable[[], Awaitable[None]],
        here: Callable[[], str],
        calls: RegionCalls,
    ) -> None:
        self._machine = machine
        self._read_barrier = read_barrier
        self._here = here
        self._calls = calls

    async def route(
        self, path: str, request: Any, context: ServerCall, serve_here: Any
    ) -> tuple[Any, Any]:
        """Return the request, and the handler that serves it.

        Args:
            path: "/package.Service/Method".
            request: The request, or an iterator of the requests.
            context: The call.
            serve_here: Serves the call in this region.

        Raises:
            NotFoundError: There is no such region.
            NoLeaderError: This node does not know the region, and no leader can tell it.
            WrongStateError: The project may not store data here.
        """
        if path not in ROLES or path.startswith(_EXCHANGE):
            return request, serve_here
        metadata = caller.metadata.get()
        here = self._here()
        name = caller.metadata_text(metadata, REGION)
        if name and (name == HERE or is_region_pattern(name)):
            name = ""
        # Another control node has routed this call already. Routing it again could cause a loop.
        is_passed_on = bool(caller.metadata_text(metadata, caller.ORIGIN))
        if path == _BATCH_DELETE and here and not is_passed_on:
            return request, partial(self._delete_everywhere, name, serve_here)
        if not is_passed_on:
            first, request = await _peek_first(path, request)
            if named := self._take_region(first):
                name = named
                _set_region(name)
                if isinstance(first, pb.ForkSandboxRequest):
                    first.name = first.name.removeprefix(f"{name}/")
                    first.near = first.near.removeprefix(f"{name}/")
        if name in ("", here):
            if path in _STORING_CALLS:
                check_may_be_here(self._machine(), here)
            return request, serve_here
        row = await self._find(name, context)
        if row.name == self._here():  # this cluster has become a region a moment ago
            return request, serve_here
        if is_passed_on:
            raise WrongStateError(f"an address of the region {name} leads to the region {here}")
        if not isinstance(request, Message):
            context.leave_encoded()
        if method_kind(path).endswith("_stream"):
            return request, partial(self._calls.stream, row, path)
        return request, lambda sent, _: self._calls.answer(
            row, path, sent, context.time_remaining()
        )

    async def _find(self, name: str, context: ServerCall) -> RegionRow:
        row = self._machine().region(name)
        # The region may have joined a moment ago.
        if row is None:
            await wait_for_writes(self._read_barrier, time_left_s(context))
            row = self._machine().region(name)
        if row is None:
            raise no_region(name)
        return row

    def _take_region(self, request: Any) -> str:
        """Return the region of the sandbox in a request, and remove it from the sandbox's name."""
        named = getattr(request, "start", request)
        is_create = isinstance(request, pb.CreateSandboxRequest)
        for field in ("name", "near") if is_create else ("sandbox",):
            if not (reference := getattr(named, field, "")):
                continue
            region, slash, name = reference.partition("/")
            if slash and region:
                setattr(named, field, name)
                if field == "name":
                    named.near = named.near.removeprefix(f"{region}/")
                return str(region)
            if field != "name" and (region := self._region_of_id(reference)):
                return region
        return ""

    def _region_of_id(self, reference: str) -> str:
        here = self._here()
        tag = here and tag_of_sandbox(reference)
        # If a sandbox was created before its cluster became a region, its id ends with random
        # digits, which can look like the tag of another region.
        if not tag or self._machine().sandbox(reference, current_project()) is not None:
            return tag and here
        names = (row.name for row in self._machine().regions())
        return next((name for name in names if tag_of_region(name) == tag), "")

    async def _delete_everywhere(
        self,
        default: str,
        serve_here: Any,
        request: pb.BatchDeleteSandboxesRequest,
        context: ServerCall,
    ) -> Any:
        """Serve a batch of deletes, whose sandboxes can be in different regions."""
        check_batch(request)
        here = self._here()
        names = (self._take_region(item) or default or here for item in request.requests)
        regions = [None if name == here else name for name in names]
        _set_region(here)
        return await self._calls.spread(
            self._machine(),
            _BATCH_DELETE,
            request,
            regions,
            time_left_s(context),
            lambda part: serve_here(part, context),
        )


def check_may_be_here(machine: Machine, here: str) -> None:
    """Check that the project of the call may have sandboxes and data in this region.

    Raises:
        WrongStateError: The project's policy forbids it. The reason is REGION_NOT_ALLOWED.
    """
    row = machine.project(current_project())
    if here and row is not None and not machine.allows_region(row.name, here):
        others = [
            each.name for each in machine.regions() if machine.allows_region(row.name, each.name)
        ]
        raise WrongStateError(
            f"project {row.name or 'default'!r} must stay in the regions {row.regions}, and this "
            f"is {here}" + (f": use --region {others[0]}" if others else ""),
            reason="REGION_NOT_ALLOWED",
        )


def is_elsewhere(machine: Machine, here: str, sandbox_id: str) -> bool:
    """Return whether a sandbox id belongs to another region."""
    tag = tag_of_sandbox(sandbox_id)
    return (
        tag != tag_of_region(here)
        and any(tag_of_region(row.name) == tag for row in machine.regions())
        and machine.sandbox_by_id(sandbox_id) is None
    )


def _set_region(name: str) -> None:
    """Set the region in the call's metadata, which is also forwarded to the leader."""
    others = (pair for pair in caller.metadata.get() if pair[0] != REGION)
    caller.metadata.set(((REGION, name), *others))


async def _peek_first(path: str, request: Any) -> tuple[Message | None, Any]:
    """Peek at the first message, which can name a sandbox. Return it and the unconsumed request."""
    if isinstance(request, Message):
        return request, request
    first = await anext(request, None) if path.startswith(_SANDBOXES) else None
    return first, request if first is None else chain(first, request)
