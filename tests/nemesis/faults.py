"""The faults of the nemesis test. `Hosts.heal` ends all of them.

Each fault can show whether it had an effect. A fault without effect fails the run, because it tests
nothing.
"""

from __future__ import annotations

import random
import signal
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from tests.nemesis.hosts import Host, Hosts


@dataclass(frozen=True, slots=True)
class ActiveFault:
    """A fault that has begun.

    Attributes:
        description: What was done to which host.
        had_effect: Returns whether the fault had an effect. Called before the fault ends.
        duration_min_s: How long the fault must last to have an effect, in seconds.
    """

    description: str
    had_effect: Callable[[], bool]
    duration_min_s: float = 0.0


Fault: TypeAlias = Callable[[Hosts, random.Random], ActiveFault]


#: Longer than any election timeout.
_HANG_S: Final = 3.0


def _leader(hosts: Hosts) -> Host | None:
    return next((host for host in hosts.all if host.leads), None)


def _addresses(hosts: Iterable[Host]) -> list[str]:
    return [host.address for host in hosts]


def _dropped_packets(hosts: Sequence[Host]) -> bool:
    return any(host.dropped_packets for host in hosts)


def _reports_full_disk(hosts: Sequence[Host]) -> bool:
    return any("disk is full" in host.readyz()[1] for host in hosts)


def _slow_disk(victim: Host, delay_s: float, role: str) -> ActiveFault:
    before = victim.injector.delayed_syncs
    victim.injector.slow_disk(delay_s)
    return ActiveFault(
        f"each sync of {victim.name}, {role}, takes {delay_s:g} s longer",
        lambda: victim.injector.delayed_syncs > before,
    )


def kill_leader(hosts: Hosts, rng: random.Random) -> ActiveFault:
    """Kill the leader with SIGKILL."""
    victim = _leader(hosts) or rng.choice(hosts.all)
    victim.kill()
    return ActiveFault(f"kill -9 of {victim.name}, the leader", lambda: not victim.is_running)


def kill_random(hosts: Hosts, rng: random.Random) -> ActiveFault:
    """Kill a random host with SIGKILL."""
    victim = rng.choice(hosts.all)
    victim.kill()
    return ActiveFault(f"kill -9 of {victim.name}", lambda: not victim.is_running)


def kill_all(hosts: Hosts, rng: random.Random) -> ActiveFault:
    """Kill all hosts with SIGKILL."""
    for host in hosts.all:
        host.kill()
    return ActiveFault("kill -9 of all", lambda: not any(host.is_running for host in hosts.all))


def pause_leader(hosts: Hosts, rng: random.Random) -> ActiveFault:
    """Stop the leader with SIGSTOP for longer than an election takes."""
    victim = _leader(hosts) or rng.choice(hosts.all)
    victim.signal(signal.SIGSTOP)
    return ActiveFault(f"SIGSTOP of {victim.name}, the leader", lambda: victim.is_stopped)


def isolate(victim: Host, hosts: Hosts, role: str = "") -> ActiveFault:
    """Block all packets between one host and the others. Clients still reach all hosts."""
    others = [host for host in hosts.all if host is not victim]
    victim.block_packets_from(_addresses(others))
    for other in others:
        other.block_packets_from([victim.address])
    return ActiveFault(f"{victim.name}, {role}, is isolated", lambda: _dropped_packets(hosts.all))


def isolate_leader(hosts: Hosts, rng: random.Random) -> ActiveFault:
    """Isolate the leader."""
    return isolate(_leader(hosts) or rng.choice(hosts.all), hosts, "the leader")


def block_packets_to_leader(hosts: Hosts, rng: random.Random) -> ActiveFault:
    """Block packets to the leader. The other hosts still receive its packets."""
    victim = _leader(hosts) or rng.choice(hosts.all)
    victim.block_packets_from(_addresses(host for host in hosts.all if host is not victim))
    return ActiveFault(
        f"{victim.name}, the leader, receives no packets", lambda: _dropped_packets([victim])
    )


def block_packets_from_leader(hosts: Hosts, rng: random.Random) -> ActiveFault:
    """Block packets from the leader. It still receives those of the other hosts."""
    victim = _leader(hosts) or rng.choice(hosts.all)
    others = [host for host in hosts.all if host is not victim]
    for other in others:
        other.block_packets_from([victim.address])
    return ActiveFault(
        f"the packets of {victim.name}, the leader, are lost", lambda: _dropped_packets(others)
    )


def bridge(hosts: Hosts, rng: random.Random) -> ActiveFault:
    """Partition the hosts into two halves. One host still reaches both."""
    # The leader is not the bridge: followers send each other few packets, so the partition would
    # have no effect.
    leader = _leader(hosts)
    middle = rng.choice([host for host in hosts.all if host is not leader])
    rest = [host for host in hosts.all if host is not middle]
    rng.shuffle(rest)
    left = rest[: len(rest) // 2]
    right = rest[len(rest) // 2 :]
    for host in left:
        host.block_packets_from(_addresses(right))
    for host in right:
        host.block_packets_from(_addresses(left))
    return ActiveFault(
        f"{middle.name} connects two halves that cannot reach each other",
        lambda: _dropped_packets([*left, *right]),
    )


def fill_leaders_disk(hosts: Hosts, rng: random.Random) -> ActiveFault:
    """Fill the leader's disk completely, or so far that it accepts no new commands."""
    victim = _leader(hosts) or rng.choice(hosts.all)
    left_bytes = rng.choice((0, 8 * 2**20))
    victim.fill_disk(left_bytes)
    return ActiveFault(
        f"the disk of {victim.name}, the leader, is full but for {left_bytes} bytes",
        lambda: _reports_full_disk([victim]) or _leader(hosts) not in (None, victim),
    )


def fill_disks(hosts: Hosts, rng: random.Random) -> ActiveFault:
    """Fill the disks of the leader and of at least half of the other hosts.

    A follower may continue for a while, because its database has free pages. A leader without disk
    space refuses commands, or transfers the leadership to a host that has space.
    """
    leader = _leader(hosts) or rng.choice(hosts.all)
    others = [host for host in hosts.all if host is not leader]
    victims = [leader, *rng.sample(others, rng.choice((len(others) // 2, len(others))))]
    for victim in victims:
        victim.fill_disk(0)
    return ActiveFault(
        f"the disks of {', '.join(victim.name for victim in victims)} are full",
        lambda: _reports_full_disk(victims) or _leader(hosts) not in (None, leader),
    )


def slow_leaders_disk(hosts: Hosts, rng: random.Random) -> ActiveFault:
    """Delay each sync of the leader."""
    victim = _leader(hosts) or rng.choice(hosts.all)
    return _slow_disk(victim, rng.choice((0.05, 0.3)), "the leader")


def hang_leaders_disk(hosts: Hosts, rng: random.Random) -> ActiveFault:
    """Delay each sync of the leader so long that another host must become the leader."""
    victim = _leader(hosts) or rng.choice(hosts.all)
    others = [host for host in hosts.all if host is not victim]
    fault = _slow_disk(victim, _HANG_S, "the leader")
    return ActiveFault(
        fault.description,
        lambda: fault.had_effect() and any(host.leads for host in others),
        duration_min_s=_HANG_S + 2.0,
    )


def slow_disk(hosts: Hosts, rng: random.Random) -> ActiveFault:
    """Delay each sync of a random host."""
    victim = rng.choice(hosts.all)
    delay_s = rng.choice((0.05, 0.3, 1.0))
    return _slow_disk(victim, delay_s, "a random host")


def shift_clocks(hosts: Hosts, rng: random.Random) -> ActiveFault:
    """Shift the wall clocks of some hosts by hours or days, mostly backwards."""
    victims = rng.sample(hosts.all, rng.randrange(1, len(hosts.all)))
    parts = []
    for victim in victims:
        offset_s = rng.choice((-72, -3, 3)) * 3600
        victim.injector.shift_clock(offset_s)
        parts.append(f"{victim.name} by {offset_s // 3600} h")
    before = [victim.injector.shifted_reads for victim in victims]
    return ActiveFault(
        f"the clock jumps: {', '.join(parts)}",
        lambda: all(v.injector.shifted_reads > n for v, n in zip(victims, before, strict=True)),
    )


FAULTS: Final[tuple[Fault, ...]] = (
    kill_leader,
    kill_random,
    kill_all,
    pause_leader,
    isolate_leader,
    block_packets_to_leader,
    block_packets_from_leader,
    bridge,
    fill_leaders_disk,
    fill_disks,
    slow_leaders_disk,
    hang_leaders_disk,
    slow_disk,
    shift_clocks,
)
