"""What happens to a simulated cluster besides the calls of its clients."""

import asyncio
import contextlib
from collections import defaultdict
from random import Random
from typing import Any

from prism_agent.data.logs.segment import is_pack
from prism_contract.errors import PrismError
from prism_control.state import commands
from prism_control.state.logs import STORE, LogRow
from prism_control.state.machine import Machine
from prism_control.state.saved_copies import DistrustCopies
from prism_control.state.snapshot import encode_snapshot
from tests.sim.data.clients import Clients, now_s
from tests.sim.data.cluster import SimCluster
from tests.sim.data.history_clients import HistoryClients
from tests.sim.data.model import Span
from tests.sim.data.node import Agent, Node
from tests.sim.data.processes import delay, running_loop
from tests.sim.data.steps import Step

#: A node counts as SUSPECT after this time without its agent.
_SUSPECT_S = 0.5
_STALL_S = 8.0


def draw_faults(random: Random) -> list[str]:
    """Return the kinds of the faults of a run. Many runs have none, so that no call may fail."""
    kinds = ("restart_agent", "new_leader", "election", "store_fails")
    # Not both: a backup does not know where the data of a drained node has gone.
    rare = random.choice(([], [], ["drain"], ["restore"]))
    return [*random.choices(kinds, k=random.choice((0, 0, 1, 2, 4))), *rare]


def _copy(machine: Machine) -> Machine:
    return Machine.from_snapshot(encode_snapshot(machine.snapshot_view()))


class Faults:
    """Each method causes a fault, and returns when that is over."""

    def __init__(self, cluster: SimCluster, clients: Clients, histories: HistoryClients) -> None:
        self._cluster = cluster
        self._clients = clients
        self._histories = histories
        #: By the name of a process, which has one fault at a time.
        self._turns = defaultdict[str, asyncio.Lock](asyncio.Lock)
        #: What a restored backup does not know: replicas by node and reference, and folders.
        self.unknown_replicas: set[tuple[str, str]] = set()
        self.unknown_folders: set[str] = set()
        self.has_restored = self.has_destroyed = False

    async def inject(self, step: Step) -> None:
        self._clients.counts[step.kind] += 1
        await getattr(self, step.kind)(step)

    async def _stay_away(self, time_s: float) -> None:
        self._cluster.outages_end_s = max(self._cluster.outages_end_s, now_s() + time_s)
        await asyncio.sleep(time_s)

    async def store_fails(self, step: Step) -> None:
        with self._clients.fault():
            self._cluster.bucket.outages += 1
            await self._stay_away(step.lasts_s)
            self._cluster.bucket.outages -= 1

    def _files_at(self, log: LogRow, place: str) -> tuple[dict[str, Any], str]:
        """Return the dict with the files of a replica, and the prefix of their names."""
        if place.startswith(STORE):
            return self._cluster.bucket.folders.get(log.id, {}), ""
        nodes = (it.node for it in self._cluster.agents.values() if it.node.id == place)
        return next((it.files for it in nodes), {}), f"/steps/{log.id}/"

    async def damage(self, step: Step) -> None:
        """Change or remove one copy of a file of a log. Like `destroy`, this happens once."""
        cluster = self._cluster
        random = running_loop().random
        logs = [it for it in cluster.machine.histories.logs.rows.values() if len(it.holders) > 1]
        if self.has_destroyed or not logs:
            return
        log = random.choice(logs)
        place, other = random.sample(log.holders, 2)
        files, prefix = self._files_at(log, place)
        good, good_prefix = self._files_at(log, other)
        names = (it.removeprefix(prefix) for it in files)
        shared = [int(it) for it in names if it.isdigit() and good_prefix + it in good]
        if not shared or not log.is_in_use:
            return
        self.has_destroyed = True
        number = random.choice(shared)
        data = files.pop(name := f"{prefix}{number}")
        # A replica without its last segment looks like a shorter log (docs/adr/0200).
        if random.random() < 0.5 or not (is_pack(number) or number + 1 in shared):
            at = random.randrange(len(data))
            files[name] = data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]

        def is_damaged() -> bool:
            row = cluster.machine.histories.logs.rows.get(log.id)
            return bool(row and row.is_in_use and place in row.holders) and files.get(name) != data

        with self._clients.fault():
            await cluster.wait("a log stays damaged", is_damaged, every_s=0.25)

    # ── nodes ──

    def _kill_agent(self, name: str) -> Agent:
        agent = self._cluster.agents[name]
        agent.kill()
        agent.serves.clear()
        self._cluster.leader.disconnect(agent)
        return agent

    async def _start_agent(self, node: Node) -> None:
        agent = self._cluster.agents[node.name] = Agent(node)
        self._cluster.leader.connect(agent)
        await self._cluster.wait("no session", lambda: not agent.leader)

    async def restart_agent(self, step: Step) -> None:
        async with self._turns[name := self._histories.node_of(step)]:
            with self._clients.fault():
                agent = self._kill_agent(name)
                await asyncio.sleep(min(step.lasts_s, _SUSPECT_S))
                if step.lasts_s > _SUSPECT_S:
                    await self._commit(commands.SuspectNode(agent.node.id, agent.incarnation, 0))
                    await self._stay_away(step.lasts_s - _SUSPECT_S)
                await self._start_agent(agent.node)

    async def stall(self, step: Step) -> None:
        """Delay the calls from and to a node, for less time than their timeouts."""
        agent = self._cluster.agents[self._histories.node_of(step)]
        with self._clients.fault():
            agent.stalls_until_s = max(agent.stalls_until_s, now_s() + min(step.lasts_s, _STALL_S))
            await asyncio.sleep(agent.stalls_until_s - now_s())

    async def reboot(self, step: Step) -> None:
        """Crash a machine. It is back before it is declared lost."""
        async with self._turns[name := self._histories.node_of(step)]:
            with self._clients.fault():
                self._histories.losses += 1
                node = self._kill_agent(name).node
                node.reboot()
                await asyncio.sleep(min(step.lasts_s, _SUSPECT_S))
                await self._start_agent(node)

    async def lose(self, step: Step) -> None:
        """Lose the node of a sandbox with a history."""
        await self.lose_node(step._replace(node=self._histories.node_of(step)))

    async def lose_node(self, step: Step) -> None:
        """Declare a node lost. Later it returns with its disk.

        Its agent is killed, or is silent, or has only lost its session. Its commands go on
        without a lease, so only the fence keeps their answers back.
        """
        cluster = self._cluster
        faults = self._clients.model.faults
        async with self._turns[step.node]:
            with self._clients.fault():
                agent = cluster.agents[step.node]
                own = faults[-1]
                agent.is_cut_off = True
                agent.is_silent = step.version % 3 == 0
                cluster.leader.disconnect(agent)
                if step.version % 3 == 1:
                    self._kill_agent(step.node)
                await self._declare_lost(agent)

                def recovering() -> object:
                    return sum(map(own.overlaps, faults)) == 1 and self._histories.recovering()

                if len(faults) == 1:
                    await cluster.wait("a recovery needs the lost node", recovering, every_s=0.1)
                await self._stay_away(step.lasts_s)
                if agent.is_alive:
                    agent.is_cut_off = agent.is_silent = False
                    cluster.leader.connect(agent)
                    await cluster.wait("no session", lambda: not agent.leader)
                else:
                    await self._start_agent(agent.node)

    async def _declare_lost(self, agent: Agent) -> None:
        self._histories.losses += 1
        if suspect_s := running_loop().random.choice((0, 0, 0.1, 3)):
            await self._commit(commands.SuspectNode(agent.node.id, agent.incarnation, 0))
            await asyncio.sleep(suspect_s)
        for each in agent.node.sandboxes.values():
            each.has_lease = False
        await self._commit(commands.LoseNode(agent.node.id, agent.incarnation, 0))

    async def destroy(self, step: Step, *, has_notice: bool = False) -> None:
        """Let a machine end with its disk. Two replicas survive that once, so it happens once."""
        if self.has_destroyed:
            return
        self.has_destroyed = True
        async with self._turns[name := self._histories.node_of(step)]:
            with self._clients.fault():
                node = self._cluster.agents[name].node
                if has_notice:
                    await self._commit(commands.DrainNode(node.id))
                    await self._move_sandboxes(node)
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(step.lasts_s):
                            await self._cluster.wait("no move", self._histories.recovering)
                self._histories.disk_ends(node.id)
                await self._declare_lost(self._kill_agent(name))
                await self._stay_away(step.lasts_s)
                await self._commit(commands.RemoveNode(node.id, force=True))
                await self._start_agent(Node(name, node.bucket))

    async def evict(self, step: Step) -> None:
        """Drain a spot machine. It ends before its sandboxes run elsewhere, or just then."""
        await self.destroy(step, has_notice=True)

    async def _move_sandboxes(self, node: Node) -> None:
        rows = self._cluster.machine.sandboxes_on(node.id)
        for row in rows:
            self._clients.give_up(row.name)
        await self._commit(commands.MoveSandboxes(node.id, tuple(row.id for row in rows)))

    async def drain(self, step: Step) -> None:
        """Drain a node. When the cluster says that nothing would be lost, destroy its disk."""
        cluster = self._cluster
        node = self._cluster.agents[step.node].node

        def left() -> object:
            machine = cluster.machine
            names = [row.name for row in machine.sandboxes_on(node.id)]
            return names or machine.only_copies().on(machine.find_node(node.id))

        await self._commit(commands.DrainNode(node.id))
        await asyncio.sleep(step.lasts_s)
        await self._move_sandboxes(node)
        async with self._turns[step.node]:
            if self._histories.losses:  # sandboxes that were LOST are back
                await self._move_sandboxes(node)
            await cluster.wait("a drain does not end", left)
            with self._clients.fault():
                self._kill_agent(step.node)
                await self._commit(commands.RemoveNode(node.id, force=True))
                await self._start_agent(Node(node.name, node.bucket))

    async def _commit(self, command: commands.Command) -> None:
        while True:
            with contextlib.suppress(PrismError):
                await self._cluster.leader.submit(command)
                return
            await asyncio.sleep(0.1)

    # ── the leader ──

    async def election(self, step: Step) -> None:
        """Let the same process lead again, with its calls and its memory."""
        async with self._turns["leader"]:
            with self._clients.fault(is_election=True):
                leader = self._cluster.leader
                leader.step_down()
                await asyncio.sleep(step.lasts_s)
                leader.leads = True
                leader.changed.notify()
                for agent in self._cluster.agents.values():
                    leader.connect(agent)
                await self._cluster.wait_for_sessions()

    async def new_leader(self, step: Step) -> None:
        """Kill the leader. The next one gets the state from a snapshot."""
        cluster = self._cluster
        async with self._turns["leader"]:
            with self._clients.fault():
                cluster.leader.step_down()
                cluster.leader.kill()
                await asyncio.sleep(step.lasts_s / 4)
                cluster.start_leader(_copy(cluster.machine))
                await cluster.wait_for_sessions()

    async def restore(self, step: Step) -> None:
        """Make a backup, and go back to it later, with the same nodes."""
        cluster = self._cluster
        clients = self._clients
        backup = _copy(cluster.machine)
        backup_s = now_s()
        known = set(clients.running)
        earlier_folders = set(cluster.bucket.folders)
        await asyncio.sleep(step.lasts_s)
        async with self._turns["leader"]:
            with clients.fault():
                cluster.leader.step_down()
                cluster.leader.kill()
                for sandbox in set(clients.created) - known:
                    clients.give_up(sandbox)
                await delay()
                lost = cluster.machine.catalogue
                self.has_restored = True
                self.unknown_folders = {*cluster.bucket.folders, *lost.stored.garbage}
                self.unknown_folders.update(each.name for each in lost.stored.uploads.values())
                self.unknown_folders -= earlier_folders
                self.unknown_replicas = {
                    (cluster.machine.find_node(node_id).name, reference)
                    for reference in lost.rows.keys() - backup.catalogue.rows.keys()
                    for node_id in lost.reporters(reference)
                }
                clients.model.restored(Span(backup_s, now_s()))
                cluster.removed -= backup.catalogue.rows.keys()
                cluster.start_leader(backup)
                cluster.leader.apply(DistrustCopies())
                await cluster.wait_for_sessions()
