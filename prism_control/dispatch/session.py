"""The state of an agent's session, and how fast the leader sends messages to agents."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from prism.agent.v1 import agent_pb2
from prism.node.v1 import node_pb2

from prism_common.errors import PrismError
from prism_control.scheduler.assignments import AgentDispatch
from prism_control.scheduler.liveness import Liveness
from prism_control.state.commands import Command
from prism_control.state.machine import Machine
from prism_control.state.results import Result
from prism_daemon.notifier import Notifier

#: There is no pause while the leader sends few messages to all agents together: up to this rate per
#: second, and up to this many in a burst.
_UNPACED_MESSAGES_PER_S: Final = 200.0
_UNPACED_MESSAGES_BURST: Final = 64.0

#: Writes a response to a session's stream.
Write = Callable[[agent_pb2.SessionResponse], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class LeaderContext:
    """The parts of the leader that sessions use. Each term of this leader has its own.

    Attributes:
        cluster_id: Sent to each agent.
        term: The leader's term. Agents ignore assignments of an older term.
        machine: The replicated state.
        liveness: Decides from heartbeats which nodes are alive.
        submit: Proposes a command with its approximate size in bytes, and returns its result.
        record_usage: Takes from each heartbeat what the sandboxes of the node have used.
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
    record_usage: Callable[[agent_pb2.NodeUsage], None]
    record_load: Callable[[str, float, str], None]
    control_addresses: Callable[[], Sequence[str]]
    now_ms: Callable[[], int]


class Session:
    """The session of one agent."""

    def __init__(
        self,
        agent: AgentDispatch,
        incarnation: str,
        total: node_pb2.ResourceAmounts,
        projects_with_logins: Iterable[str],
    ) -> None:
        self.agent = agent
        self.incarnation = incarnation
        #: Wakes the sender.
        self.wake = Notifier()
        #: Wakes the sender from its pause between two messages.
        self.prompt = Notifier()
        #: The reason to end the session; None while it goes on.
        self.error: PrismError | None = None
        #: Loop time before which no assignments are sent; 0 if none are scheduled.
        self.send_at_s = 0.0
        #: Projects whose credentials for registries were not sent since they have changed. The
        #: empty name stands for those of the cluster.
        self.new_logins = {"", *projects_with_logins}
        #: Names of the secrets that the agent knows, and of those whose value has changed since.
        self.secrets: set[str] = set()
        self.changed_secrets: set[str] = set()
        #: Whether volumes of the node were removed since the last list of its volumes.
        self.has_removed_volumes = True
        #: Ids of shared volumes that were removed since then. A session whose agent reads nothing
        #: ends with the lease, so there are never many.
        self.removed_shared: list[str] = []
        #: The addresses of control nodes that the agent knows.
        self.control_addresses: Sequence[str] = ()
        #: What the machine has.
        self.total = total
        #: Why the node takes no new sandboxes now; empty: it takes them.
        self.shortage = ""
        #: Images that the agent has reported, and that are not proposed yet.
        self.images: tuple[str, ...] | None = None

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


class TokenBucket:
    """Limits the messages that are sent without a pause, over all agents."""

    def __init__(self) -> None:
        self._tokens = _UNPACED_MESSAGES_BURST
        self._updated_s = 0.0

    def take(self, now_s: float) -> bool:
        """Take a token; return False if there is none."""
        earned = (now_s - self._updated_s) * _UNPACED_MESSAGES_PER_S
        self._tokens = min(self._tokens + earned, _UNPACED_MESSAGES_BURST)
        self._updated_s = now_s
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True


async def pause(session: Session, pause_s: float) -> None:
    """Wait before the next message to an agent, unless a start should not wait (docs/adr/0077)."""
    if not session.agent.has_prompt_start:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await session.prompt.wait()
