"""Gives the API services access to the replicated state, the leader and the agents."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

import grpc.aio

from prism_contract.causes import Condition
from prism_contract.errors import (
    NoLeaderError,
    NotFoundError,
    PrismError,
    UnauthenticatedError,
    WrongStateError,
)
from prism_contract.limits import MIB
from prism_contract.names import DEFAULT_PROJECT, shorten
from prism_contract.rpc.channels import ChannelPool
from prism_control.archive.index import Index
from prism_control.batching.admission import AdmissionControl
from prism_control.batching.clock import ClusterClock
from prism_control.calls.forward import Context, Forwarder, time_left_s
from prism_control.calls.leader_memory import LeaderMemory
from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.state.commands import Command
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow
from prism_control.state.nodes import NodeRow
from prism_control.state.results import Refused, Result
from prism_daemon_base import caller
from prism_daemon_base.grpc_server.call_limiter import CallLimiter
from prism_daemon_base.notifier import KeyedNotifier, Notifier

#: How long a read waits for the leader's confirmation. An election is over by then.
_BARRIER_TIMEOUT_S: Final = 6.0
#: Number of recently deleted sandboxes that are searched for an unknown name. Tombstones have no
#: index of names.
_DELETED_MAX: Final = 1000
#: A new cluster agrees on its command version a moment after its first election.
_VERSION_WAIT_S: Final = 5.0
#: How often to look at the version during that wait.
_VERSION_POLL_S: Final = 0.05
#: Memory limit for the first messages of the calls that wait until their sandbox runs.
_WAITING_BYTES_MAX: Final = 32 * MIB
#: The part of that for one client.
_WAITING_BYTES_PER_CLIENT_MAX: Final = 8 * MIB


@dataclass(frozen=True, slots=True)
class ApiContext:
    """The parts of a control node that its API services use.

    Attributes:
        machine: Returns the replicated state as this member knows it. Rows read from it are
            consistent with each other only if there is no `await` between the reads.
        changed: Notified after each change of the state.
        sandbox_changed: Notified with the sandbox id after each change of a sandbox.
        submit: Proposes a command with its approximate size in bytes, and returns its result. Works
            only on the leader.
        submit_all: Proposes several commands, and returns the result or error of each. Works only
            on the leader.
        read_barrier: Returns when `machine` contains all writes that were acknowledged before.
        forwarder: Serves a write here or on the leader.
        agents: Channels to the agents.
        last_seen_ms: Takes a node id, and returns when the leader last heard from the node, in
            milliseconds since 1970; 0 if this member does not know.
        expect_image: Takes a node id and the reference of an image that the node has, but has not
            reported yet. The next sandboxes are placed accordingly. Works only on the leader.
        cipher: Encrypts secrets for the log.
        index: Searches histories.
        region: Returns the name of this region; empty if this cluster is not a region.
        leader_term: Returns the term in which this member leads; 0 if it does not lead.
        admission: Admission control, which makes creates wait when there are too many.
        clock: The time of the cluster. Only the leader knows the clocks of all members.
        copies_wanted: How many nodes should have a new snapshot or saved image.
        memory: The leader's in-memory state about images and snapshots.
        waiting_calls: Limits the calls that wait until their sandbox runs.
    """

    machine: Callable[[], Machine]
    changed: Notifier
    sandbox_changed: KeyedNotifier
    submit: Callable[[Command, int], Awaitable[Result]]
    submit_all: Callable[[Sequence[tuple[Command, int]]], Awaitable[list[Result | PrismError]]]
    read_barrier: Callable[[], Awaitable[None]]
    forwarder: Forwarder
    agents: ChannelPool
    last_seen_ms: Callable[[str], int]
    expect_image: Callable[[str, str], None]
    cipher: SecretCipher
    index: Index
    region: Callable[[], str] = str
    leader_term: Callable[[], int] = int
    admission: AdmissionControl = field(default_factory=AdmissionControl)
    clock: ClusterClock = field(default_factory=ClusterClock)
    copies_wanted: int = 2
    memory: LeaderMemory = field(default_factory=LeaderMemory)
    waiting_calls: CallLimiter = field(
        default_factory=lambda: CallLimiter(
            bytes_per_client_max=_WAITING_BYTES_PER_CLIENT_MAX, bytes_max=_WAITING_BYTES_MAX
        )
    )

    def channel_to(self, node: NodeRow) -> grpc.aio.Channel:
        """Return the channel to a node's agent."""
        return self.agents.get(node.address, node.name if node.is_certified else "")

    def expiry_time_ms(self) -> int:
        """Return the time up to which saved data has expired, in milliseconds since 1970.

        A deletion is final, and an expiry can come from the clock of this member or from the clock
        of the cluster. So both clocks must have passed it.
        """
        return min(time.time_ns() // 1_000_000, self.clock.now_ms())


async def latest_machine(api: ApiContext, context: Context) -> Machine:
    """Return the state with all writes that were acknowledged before a call.

    Raises:
        NoLeaderError: No leader confirmed the read in time.
        UnauthenticatedError: The token of the call was revoked meanwhile.
    """
    await wait_for_writes(api.read_barrier, time_left_s(context))
    machine = api.machine()
    token_id = caller.identity.get().token_id
    # The token was checked against an older state. By now, the name of its project can belong to a
    # new project.
    if token_id and machine.tokens.find(token_id) is None:
        raise UnauthenticatedError("the token was revoked")
    return machine


async def wait_for_writes(read_barrier: Callable[[], Awaitable[None]], left_s: float) -> None:
    """Wait until this node has all writes that were acknowledged before a call.

    Args:
        read_barrier: See `ApiContext`.
        left_s: The time until the caller's deadline.

    Raises:
        NoLeaderError: No leader confirmed the read in time.
    """
    try:
        async with asyncio.timeout(min(left_s, _BARRIER_TIMEOUT_S)):
            await read_barrier()
    except TimeoutError:
        raise NoLeaderError(
            "no leader confirmed the read in time: reads need a majority of the control nodes",
            retry_after_s=1.0,
        ) from None


async def commit(api: ApiContext, command: Command, size: int) -> Result:
    """Propose a command, and return its result. Works only on the leader.

    Args:
        api: The control node.
        command: The command.
        size: Its approximate size in bytes.

    Raises:
        PrismError: The command was refused.
    """
    result = await api.submit(command, size)
    if isinstance(result, Refused):
        raise result.error()
    return result


async def wait_for_members(is_agreed: Callable[[], bool], left_s: float) -> bool:
    """Give a new cluster the time to agree on its command version; return whether it has.

    Args:
        is_agreed: Returns whether the control nodes allow what the call needs.
        left_s: The time until the deadline of the call.
    """
    for _ in range(int(min(left_s / 2, _VERSION_WAIT_S) / _VERSION_POLL_S)):
        if is_agreed():
            break
        await asyncio.sleep(_VERSION_POLL_S)
    return is_agreed()


async def require_version(api: ApiContext, version: int, left_s: float, refusal: str) -> None:
    """Return when all control nodes know a command version.

    Raises:
        WrongStateError: They do not. `refusal` is the message.
    """
    if not await wait_for_members(lambda: api.machine().command_version >= version, left_s):
        raise WrongStateError(refusal)


def current_project() -> str:
    """Return the project of the current call; "" is the default project."""
    name = caller.identity.get().project
    return "" if name == DEFAULT_PROJECT else name


def full_name(name: str) -> str:
    """Return a volume's or private network's name in the state, which includes the project.

    Another project may use the same name. A name from a client cannot contain a slash.
    """
    project = current_project()
    return f"{project}/{name}" if project else name


def image_owner(machine: Machine, project: str | None = None) -> str:
    """Return the owner of the images of a project, by default the project of the current call.

    See `Machine.image_owner`.
    """
    return machine.image_owner(current_project() if project is None else project)


async def read_project(api: ApiContext, context: Context) -> tuple[Machine, str]:
    """Return `latest_machine`, and the owner of the saved data of the current project.

    Raises:
        NotFoundError: There is no such project.
    """
    machine = await latest_machine(api, context)
    check_project(machine, current_project())
    return machine, image_owner(machine)


def check_project(machine: Machine, project: str) -> None:
    """Check that a project exists, so that a wrong name does not look like an empty project.

    Raises:
        NotFoundError: It does not exist.
    """
    if not machine.has_project(project):
        raise NotFoundError(
            f"project: there is no project {shorten(project)}: see `prismctl project ls`",
            field="project",
        )


def find_exact_sandbox(machine: Machine, reference: str) -> SandboxRow:
    """Return the sandbox of the caller's project with this id or name.

    Unlike `Machine.find_sandbox`, this accepts no prefix. Use it for calls that change a sandbox or
    run something in it.

    Raises:
        NotFoundError: No sandbox has this id or name.
    """
    project = current_project()
    row = machine.sandbox(reference, project)
    if row is None:
        check_project(machine, project)
        error = NotFoundError(
            f"sandbox: there is no sandbox {reference!r}",
            field="sandbox",
            metadata={"resource": "sandbox"},
        )
        raise with_cause(error, last_with_name(machine, reference, project))
    return row


def last_with_name(machine: Machine, name: str, project: str) -> SandboxRow | None:
    """Return the most recently deleted sandbox with this name, among the latest tombstones."""
    deleted = machine.deleted_since(0, _DELETED_MAX)
    return next((row for row in deleted if row.name == name and row.project == project), None)


def with_cause(error: NotFoundError, deleted: SandboxRow | None) -> NotFoundError:
    """Return the error for a missing sandbox. Add the cause, unless a user has deleted it."""
    if deleted is None or not deleted.reason:
        return error
    error.message += f"; it was deleted: {deleted.message}"
    return Condition(deleted.name, deleted.state.public.name, deleted.reason).explain(error)
