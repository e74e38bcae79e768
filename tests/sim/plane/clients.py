"""Simulated clients of the control plane, and checks of the answers that they get."""

from __future__ import annotations

import asyncio
from random import Random
from typing import TYPE_CHECKING

from prism_contract.errors import PrismError
from prism_control.state import commands
from prism_control.state.commands import Command
from prism_control.state.results import Ok, Refused
from prism_control.state.specs import OnNodeLoss, Spec
from tests.sim.plane.agent import ZONES
from tests.sim.raft.invariants import ViolationError

if TYPE_CHECKING:
    from tests.sim.plane.plane import Plane

MIB = 2**20
#: Node selectors to choose from. Most sandboxes may run on any node.
SELECTORS = ((), (), (), (), *((("zone", zone),) for zone in ZONES))
#: Deadline of one attempt; API clients set one too.
_DEADLINE_S = 3.0
#: Reasons after which the same request is sent again: nothing was proposed, or the outcome is
#: unknown.
_RETRIED = frozenset(
    {"NOT_LEADER", "NO_LEADER", "OUTCOME_UNKNOWN", "STOPPING", "QUEUE_FULL", "DISK_FULL"}
)


class Clients:
    """Clients that create, change and delete sandboxes and nodes at random."""

    def __init__(self, plane: Plane, random: Random) -> None:
        self._plane = plane
        self._random = random
        self._request_count = 0
        #: Acknowledged creates: maps a request id to a sandbox id.
        self.created: dict[str, str] = {}
        #: Sandboxes for which a delete was sent. Their rows may be gone.
        self.deleted: set[str] = set()
        #: Number of answers of any kind.
        self.answers = 0

    async def run(self) -> None:
        """Send requests until the control plane is healed, and finish those in flight."""
        while not self._plane.is_healed:
            if self._plane.is_quiet and len(self.created) >= 6:
                return
            count = 1 if self._plane.is_quiet else self._random.choice((1, 1, 1, 1, 1, 3, 6, 20))
            async with asyncio.TaskGroup() as tasks:
                for _ in range(count):
                    tasks.create_task(self._send_random_request())
            await asyncio.sleep(self._random.uniform(0.0, 0.8))

    async def _send_random_request(self) -> None:
        kind = self._random.random()
        if kind < 0.5 or not self.created:
            await self._create()
            return
        # Most sandboxes wait for room, or were deleted. Requests for the others change more.
        running = [key for agent in self._plane.agents for key, _ in agent.processes]
        running += [key for agent in self._plane.agents for key in agent.saved]
        is_running = running and self._random.random() < 0.5
        sandbox = self._random.choice(running if is_running else sorted(self.created.values()))
        request = self.new_request_id()
        command: Command
        if kind < 0.66:
            self.deleted.add(sandbox)
            command = commands.DeleteSandbox(request, b"f", sandbox, force=True, grace_ms=100)
        elif kind < 0.72:
            command = commands.StopSandbox(request, b"f", sandbox, grace_ms=100)
        elif kind < 0.77:
            command = commands.StartSandbox(request, b"f", sandbox)
        elif kind < 0.89:
            command = commands.PauseSandbox(request, b"f", sandbox, to_disk=kind < 0.85)
        elif kind < 0.95:
            command = commands.ResumeSandbox(request, b"f", sandbox)
        else:
            await self._cordon_or_drain()
            return
        answer = await self.send(command)
        if isinstance(answer, Ok) and answer.sandbox.id != sandbox:
            raise ViolationError(f"{command} was answered with {answer.sandbox.id}")

    async def _create(self) -> None:
        request = self.new_request_id()
        name = f"box-{self._request_count}"
        spec = Spec(
            image="host",
            cpu_millicores=self._random.choice((100, 500, 1000)),
            memory_bytes=self._random.choice((64, 256)) * MIB,
            disk_bytes=64 * MIB,
            processes_max=64,
            on_node_loss=self._random.choice((OnNodeLoss.LOST, OnNodeLoss.RESCHEDULE)),
            priority=self._random.choice((0, 0, 5)),
            node_selector=self._random.choice(SELECTORS),
        )
        attempts = 0

        def command() -> Command:
            # As in the API, each attempt has a new sandbox id, and only one of them is used.
            nonlocal attempts
            attempts += 1
            sandbox_id = f"sb-{int(name[4:]):016x}{attempts:04x}"
            return commands.CreateSandbox(request, b"f", sandbox_id, name, spec)

        answer = await self._send_until_answered(command)
        if not isinstance(answer, Ok):
            raise ViolationError(f"the create of {name} was answered with {answer}")
        if answer.sandbox.name != name:
            raise ViolationError(f"the create of {name} was answered with {answer.sandbox.name}")
        self.created[request] = answer.sandbox.id

    async def _cordon_or_drain(self) -> None:
        agent = self._random.choice(self._plane.agents)
        kind = self._random.random()
        if kind < 0.3:
            command: Command = commands.CordonNode(agent.node_id, cordoned=True)
        elif kind < 0.8:
            command = commands.CordonNode(agent.node_id, cordoned=False)
        else:
            command = commands.DrainNode(agent.node_id, deadline_ms=1)
        await self.send(command)

    def new_request_id(self) -> str:
        """Return a new request id."""
        self._request_count += 1
        return f"req-{self._request_count}"

    async def send(self, command: Command) -> Ok | Refused | object:
        """Send a command until it is answered, and return the answer."""
        return await self._send_until_answered(lambda: command)

    async def _send_until_answered(self, make: object) -> object:
        """Send a command to one member after another until one answers.

        `make` returns the command for each attempt.
        """
        member = self._random.choice(self._plane.members)
        # Some clients have no deadline. They must get an answer even if the member fails.
        deadline_s = None if self._random.random() < 0.2 else _DEADLINE_S
        while True:
            command = make()  # type: ignore[operator]
            twice = self._random.random() < 0.1
            try:
                async with asyncio.timeout(deadline_s):
                    if twice:
                        # A retry that may arrive before the first attempt.
                        both = [member.submit(command, 256), member.submit(make(), 256)]  # type: ignore[operator]
                        answer, other = await asyncio.gather(*both)
                        self._check_same_answer(answer, other)
                    else:
                        answer = await member.submit(command, 256)
            except TimeoutError:
                pass
            except PrismError as error:
                if error.reason not in _RETRIED:
                    raise
            else:
                self.answers += 1
                return answer
            await asyncio.sleep(self._random.uniform(0.01, 0.2))
            leaders = [each for each in self._plane.members if each.is_leader]
            member = self._random.choice(leaders or self._plane.members)

    @staticmethod
    def _check_same_answer(answer: object, other: object) -> None:
        if isinstance(answer, Ok) and isinstance(other, Ok):
            same = answer.sandbox.id == other.sandbox.id
        else:
            same = type(answer) is type(other)
        if not same:
            raise ViolationError(f"one request id, two answers: {answer} and {other}")
