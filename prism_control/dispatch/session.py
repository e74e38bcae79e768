"""The state of an agent's session, and how fast the leader and agents may send messages."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from prism.agent.v1 import agent_pb2
from prism.node.v1 import node_pb2

from prism_contract.errors import PrismError
from prism_contract.limits import MIB
from prism_control.dispatch.inventory import InventoryTracker
from prism_control.scheduler.assignments import AgentDispatch
from prism_control.scheduler.liveness import Liveness
from prism_control.state.commands import Command
from prism_control.state.machine import Machine
from prism_control.state.results import Result
from prism_daemon_base.notifier import Notifier
from prism_daemon_base.token_bucket import TokenBucket

#: The rate limit for one node: each message is charged this many seconds. The limit is far above
#: the needs of an agent, and still costs the leader only a small part of its time.
_MESSAGE_S: Final = {"register": 0.2, "heartbeat": 0.02, "reports": 0.0005}
#: Charged for each item in a message: 20,000 items a second.
_ITEM_S: Final = 0.00005
#: Charged for each byte of a message.
_BYTE_S: Final = 1 / (4 * MIB)
#: The burst allowance of a node, in these seconds. It is enough to register with 100,000 sandboxes.
_BURST_MAX_S: Final = 10.0

#: Writes a response to a session's stream.
Write = Callable[[agent_pb2.SessionResponse], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class LeaderContext:
    """The parts of the leader that sessions use. Each term of this leader has its own.

    Attributes:
        cluster_id: Sent to each agent.
        term: The leader's term. Agents ignore assignments of an older term.
        machine: The replicated state.
        liveness: Decides from the renewals of leases which nodes are alive.
        submit: Proposes a command with its approximate size in bytes, and returns its result.
        record_usage: Takes from each heartbeat a node id, the id of its ledger, and the totals.
        record_load: Takes from each heartbeat a node id, the node's load per CPU core, and why the
            node takes no new sandboxes now (empty: it takes them).
        control_addresses: Returns the API addresses of all members, which agents remember.
        now_ms: Returns the time of the cluster in milliseconds since 1970.
    """

    cluster_id: str
    term: int
    machine: Machine
    liveness: Liveness
    submit: Callable[[Command, int], Awaitable[Result]]
    record_usage: Callable[[str, str, Iterable[agent_pb2.UsageTotal]], None]
    record_load: Callable[[str, float, str], None]
    control_addresses: Callable[[], Sequence[str]]
    now_ms: Callable[[], int]


class Session:
    """The session of one agent."""

    def __init__(
        self,
        agent: AgentDispatch,
        name: str,
        incarnation: str,
        total: node_pb2.ResourceAmounts,
        projects_with_logins: Iterable[str],
    ) -> None:
        self.agent = agent
        self.name = name
        self.incarnation = incarnation
        #: The projects whose sandboxes were assigned to the agent. Some may be deleted by now.
        self.projects: set[str] = set()
        #: Loop time at which the last heartbeat was answered, or the session began.
        self.answered_s = asyncio.get_running_loop().time()
        #: Wakes the sender.
        self.wake = Notifier()
        #: Wakes the sender from its pause between two messages.
        self.prompt = Notifier()
        #: The reason to end the session; None while it is active.
        self.error: PrismError | None = None
        #: Loop time before which no assignments are sent; 0 if none are scheduled.
        self.send_at_s = 0.0
        #: The projects whose registry credentials have changed and were not sent yet. The empty
        #: name stands for the cluster's credentials.
        self.new_logins = {"", *projects_with_logins}
        #: Names of the secrets that the agent knows, and of those whose value has changed since.
        self.secrets: set[str] = set()
        self.changed_secrets: set[str] = set()
        #: Whether volumes or moves of the node have changed since the last list of its volumes.
        self.needs_volumes = True
        #: Ids of the moves from or to the node that were cancelled since then.
        self.cancelled_moves: list[str] = []
        #: Ids of network volumes that were removed since then. A session whose agent reads nothing
        #: loses its lease, so there are never many.
        self.removed_network_volumes: list[str] = []
        #: The architecture of the machine.
        self.architecture = ""
        #: The addresses of control nodes that the agent knows.
        self.control_addresses: Sequence[str] = ()
        #: The total resources of the machine.
        self.total = total
        #: The resources that the machine's processes use; None before the first heartbeat.
        self.used: node_pb2.ResourceAmounts | None = None
        #: Why the node takes no new sandboxes now; empty means that it takes them.
        self.shortage = ""
        #: What the node has last measured for operators; None if it has not.
        self.vitals: agent_pb2.Vitals | None = None
        #: The images and the inventory that the agent has reported last, and whether they have
        #: changes that are not proposed yet.
        self.images: tuple[str, ...] = ()
        self.inventory = InventoryTracker()
        self.has_new_images = False
        #: Whether a proposal with these changes is in flight. The changes must be committed in
        #: order.
        self.records_images = False

    def schedule_send(self, send_at_s: float) -> None:
        """Send new assignments at a loop time, or earlier with those already scheduled."""
        if not self.send_at_s:
            self.send_at_s = send_at_s
            self.wake.notify()

    def end(self, error: PrismError) -> None:
        """End the session with an error. The first error counts."""
        if self.error is None:
            self.error = error
        self.wake.notify()


class LockedWriter:
    """Writes to a session's stream. The lock is needed because gRPC allows one write at a time."""

    def __init__(self, write: Write) -> None:
        self._write = write
        self._lock = asyncio.Lock()

    async def __call__(self, response: agent_pb2.SessionResponse) -> None:
        """Send a message."""
        async with self._lock:
            await self._write(response)


class NodePace:
    """Limits how fast each node sends, so that none can keep the leader busy or flood the log."""

    def __init__(self) -> None:
        #: By node name, so that a new session does not reset the limit. The latest sender is last.
        self._buckets: dict[str, TokenBucket] = {}

    def wait_s(self, name: str) -> float:
        """Return how long a node must wait before its next message; 0 if it may send now."""
        bucket = self._buckets.get(name)
        return bucket.debt_s(asyncio.get_running_loop().time()) if bucket else 0.0

    def count(self, name: str, kind: str, items: int, size: int) -> None:
        """Count a message, with the number of its reports or totals, and its size in bytes."""
        now_s = asyncio.get_running_loop().time()
        bucket = self._buckets.pop(name, None) or TokenBucket(1, _BURST_MAX_S)
        self._buckets[name] = bucket
        bucket.charge(now_s, _MESSAGE_S[kind] + items * _ITEM_S + size * _BYTE_S)
        oldest = next(iter(self._buckets))
        # Forget idle nodes, so that the table does not grow forever.
        if self._buckets[oldest].is_full(now_s):
            del self._buckets[oldest]


async def pause(session: Session, pause_s: float) -> None:
    """Wait before the next message to an agent, unless a start should not wait."""
    if not session.agent.has_prompt_start:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await session.prompt.wait()
