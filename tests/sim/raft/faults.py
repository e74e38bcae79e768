"""Faults of the simulated Raft cluster, and the schedule by which they occur.

Each fault uses its own random source, so that skipping one (`--shrink`) changes the others as
little as possible.

Crashes at random times rarely hit the milliseconds between a vote and the request of a second
candidate. So one fault crashes members right after such writes, and restarts half of them at once.
Disks are lost only while each possible configuration keeps a majority: Raft promises no more.
"""

from __future__ import annotations

from functools import partial
from random import Random
from typing import TYPE_CHECKING

from prism_control.raft.core import Core
from prism_control.raft.types import Role
from tests.sim.raft.network import NetworkFaults

if TYPE_CHECKING:
    from tests.sim.raft.cluster import Cluster
    from tests.sim.raft.node import Node


class Faults:
    """Injects random faults until the cluster is healed."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self._cluster = cluster
        self._seed = seed
        self._random = Random(f"faults {seed}")
        self._short_terms_until_us = 0
        self._crash_after_writes_until_us = 0
        #: Number of faults scheduled so far; also the number of the latest one.
        self.count = 0

    def start(self) -> None:
        """Schedule the first fault."""
        if self._cluster.options.faults:
            self._cluster.schedule(self._random.randrange(200_000), self._inject_next)

    def _inject_next(self) -> None:
        cluster = self._cluster
        options = self._cluster.options
        if cluster.is_healed:
            return
        self.count += 1
        self._random = random = Random(f"fault {self._seed} {self.count}")
        cluster.schedule(random.randrange(2 * options.fault_interval_us), self._inject_next)
        name = random.choice(options.faults)
        node = random.choice(list(cluster.nodes.values()))
        if self.count in options.excluded_faults:
            return
        cluster.trace("fault", self.count, name, node.id)
        getattr(self, name)(node)
        if random.random() < 0.3:
            cluster.trace("links restored")
            cluster.network.heal()

    def _leaders(self) -> list[Node]:
        nodes = self._cluster.nodes.values()
        return [node for node in nodes if node.core and node.core.role is Role.LEADER]

    # ---------------------------------------------------------------- processes

    def crash(self, node: Node) -> None:
        self._cluster.crash(node, self._random.choice((5_000, 600_000)))

    def crash_all(self, node: Node) -> None:
        if self._random.random() < 0.3:
            for each in self._cluster.nodes.values():
                self.crash(each)

    def crash_after_writes(self, node: Node) -> None:
        """For some time, crash members right after they have written a vote or a configuration."""
        duration_us = self._random.randrange(500_000, 2_000_000)
        self._crash_after_writes_until_us = self._cluster.now_us + duration_us

    def written(self, node: Node) -> None:
        """Crash a member that has just written something other than clients' commands.

        This happens only while `crash_after_writes` is active. Crashes at random times rarely hit
        these writes. After half of the crashes the member is back within 1 ms, while messages of
        the same election are still on the way.
        """
        if self._cluster.now_us < self._crash_after_writes_until_us and self._random.random() < 0.5:
            if self._random.random() < 0.5:
                # The messages that it sent last are still in its send buffers, and are lost.
                node.drop_sent_until_us = self._cluster.now_us
            self._cluster.crash(node, self._random.choice((1_000, 400_000)))

    def pause(self, node: Node) -> None:
        node.paused_until_us = self._cluster.now_us + self._random.randrange(10_000, 500_000)

    def change_clock(self, node: Node) -> None:
        node.draw_clock_speed(self._random)

    def wipe(self, node: Node) -> None:
        """Lose a disk for good. The operator replaces the member by a new one."""
        if node.core is not None and self._cluster.can_lose(node):
            self._cluster.lost.add(node.id)
            self._cluster.crash(node, None)

    # ---------------------------------------------------------------- disks

    def slow_disk(self, node: Node) -> None:
        node.disk_latency_us = self._random.choice(
            ((100, 3_000), (5_000, 60_000), (50_000, 400_000))
        )

    def stall_disk(self, node: Node) -> None:
        node.disk.stalled_until_us = self._cluster.now_us + self._random.randrange(1_500_000)

    def fill_disk(self, node: Node) -> None:
        node.disk.full_until_us = self._cluster.now_us + self._random.randrange(1_000_000)

    def fail_disk(self, node: Node) -> None:
        node.disk.fails_next = True

    def flip_bit(self, node: Node) -> None:
        """Flip a bit of an entry on disk. The member must notice this at its next start."""
        if node.disk.synced.encoded and self._cluster.can_lose(node):
            self._cluster.lost.add(node.id)
            self._cluster.trace("flip", node.disk.flip_bit(self._random))
            self._cluster.schedule(self._random.randrange(300_000), partial(self.crash, node))

    # ---------------------------------------------------------------- the network

    def partition(self, node: Node) -> None:
        members = list(self._cluster.nodes)
        side = [member for member in members if self._random.random() < 0.5]
        self._cluster.network.partition(members, side)

    def bridge(self, node: Node) -> None:
        """Partition the members into two sides. One member still reaches both."""
        others = [member for member in self._cluster.nodes if member != node.id]
        side = [member for member in others if self._random.random() < 0.5]
        self._cluster.network.partition(others, side)

    def block_one_way(self, node: Node) -> None:
        for other in self._cluster.nodes:
            if other != node.id and self._random.random() < 0.6:
                if self._random.random() < 0.5:
                    self._cluster.network.block(node.id, other)
                else:
                    self._cluster.network.block(other, node.id)

    def bad_network(self, node: Node) -> None:
        random = self._random
        self._cluster.network.faults = NetworkFaults(
            drop=random.choice((0.0, 0.02, 0.1, 0.3)),
            duplicate=random.choice((0.0, 0.05, 0.3)),
            late=random.choice((0.0, 0.01, 0.1, 0.4)),
            late_max_us=random.choice((300_000, 3_000_000)),
            delay_max_us=random.choice((2_000, 20_000, 80_000)),
        )

    def replay(self, node: Node) -> None:
        """Deliver old messages again, possibly after their receiver has restarted."""
        for _ in range(self._random.randrange(1, 30)):
            self._cluster.replay(self._random)

    def report_unreachable(self, node: Node) -> None:
        for other in self._cluster.nodes:
            node.receive(partial(_report_unreachable, other))

    def report_disconnected(self, node: Node) -> None:
        """Report closed connections to one member, or to all, although the other ends still run."""
        nodes = list(self._cluster.nodes.values())
        for each in nodes if self._random.random() < 0.5 else [node]:
            for other in self._cluster.nodes:
                each.receive(partial(_report_disconnected, other))

    # ---------------------------------------------------------------- leaders

    def isolate_leader(self, node: Node) -> None:
        """Disconnect the leader from the other members.

        Replies to it may still be on the way.
        """
        if self._random.random() < 0.5:
            for each in self._leaders():
                self._cluster.network.slow_receiver = each.id
            self._cluster.schedule(400_000, self._isolate_leaders)
        else:
            self._isolate_leaders()

    def _isolate_leaders(self) -> None:
        if not self._cluster.is_healed:
            for each in self._leaders():
                self._cluster.network.partition(list(self._cluster.nodes), [each.id])

    def short_terms(self, node: Node) -> None:
        """For some time, stop each leader soon after its election (figure 8)."""
        duration_us = self._random.randrange(500_000, 2_000_000)
        self._short_terms_until_us = self._cluster.now_us + duration_us
        for each in self._leaders():
            self.leader_elected(each)

    def leader_elected(self, node: Node) -> None:
        """Stop the new leader soon if `short_terms` is active."""
        if self._cluster.now_us < self._short_terms_until_us:
            # Three cases: no follower has the leader's first entry yet, some have it, or all may
            # have it.
            low_us, high_us = self._random.choice(
                ((0, 1_000), (0, 1_000), (3_000, 9_000), (3_000, 9_000), (0, 300_000))
            )
            delay_us = self._random.randrange(low_us, high_us)
            self._cluster.schedule(delay_us, partial(self._stop_leader, node))
            if self._random.random() < 0.4:
                # This member later finds messages of two leaders in its inbox.
                self.pause(self._random.choice(list(self._cluster.nodes.values())))

    def _stop_leader(self, node: Node) -> None:
        cluster = self._cluster
        if cluster.is_healed:
            return
        if self._random.random() < 0.7:
            # The messages that it sent last are still in its send buffers, and are lost with it.
            node.drop_sent_until_us = cluster.now_us
        if self._random.random() < 0.5:
            cluster.crash(node, 100_000)
        else:
            cluster.network.partition(list(cluster.nodes), [node.id])
            self.pause(self._random.choice(list(cluster.nodes.values())))
            cluster.schedule(self._random.randrange(50_000, 300_000), cluster.network.heal)


def _report_unreachable(member: int, core: Core) -> None:
    core.report_unreachable(member)


def _report_disconnected(member: int, core: Core) -> None:
    core.report_disconnected(member)
