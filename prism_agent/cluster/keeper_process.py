"""The process that holds the lease of a node while its agent's event loop is late.

It has its own interpreter, so no thread of the agent can delay it. Most keepers never act, and so
gRPC is imported only for the first call to the leader.

Standard input is a socket from the agent. Each packet has a `Contact` in JSON, or a descriptor of
the connection to a supervisor. The process ends when the agent closes that socket, or dies.
Standard output is the memory of `SharedTimes`. The only argument is a file for the held lease.

A thread would wait for the same GIL as the agent's loop. The keeper extends only a lease without a
gap, because after a gap the node's sandboxes may run elsewhere. It extends no grant, because nobody
would revoke it. An agent that a signal has stopped is not held: no tenant can cause that.

The keeper cannot freeze sandboxes. If the agent is stalled and no leader answers for a whole lease,
the supervisors end the sandboxes that can move.
"""

import contextlib
import fcntl
import json
import mmap
import os
import select
import socket
import sys
import termios
import threading
import time
from typing import Final, NamedTuple

from prism_agent.linux.cpu_load import is_stopped
from prism_agent.linux.missing_calls import add_missing_calls

#: The packet that carries a descriptor.
CONNECTION_PACKET: Final = b"\0"
#: Enough for a `Contact` with hundreds of addresses.
_PACKET_BYTES_MAX: Final = 1 << 17
#: Calls to the leader within the duration of a lease. So a restart of the agent gets most of it.
_CALLS_PER_LEASE: Final = 15
#: How often an idle keeper reads the shared times.
_IDLE_S: Final = 0.5


class Contact(NamedTuple):
    """What the keeper needs for a call to the leader."""

    node_id: str
    incarnation: str
    #: The addresses of the control nodes.
    addresses: list[str]
    #: The paths of the certificate, its key and the authorities; empty without TLS.
    tls_files: list[str]
    lease_s: float


class SharedTimes:
    """Monotonic times in memory that both processes map.

    An agent that continues after a stall reads the held lease at once, without a turn of its loop.
    Each value has one writer, and is one aligned word, so a reader never gets half of a write.
    """

    SIZE_BYTES: Final = 3 * 8

    def __init__(self, descriptor: int) -> None:
        self._values = memoryview(mmap.mmap(descriptor, self.SIZE_BYTES)).cast("d")

    @property
    def renewed_until_s(self) -> float:
        """The end of the lease that the agent itself has got. The agent writes it."""
        return self._values[0]

    @renewed_until_s.setter
    def renewed_until_s(self, value: float) -> None:
        self._values[0] = value

    @property
    def due_s(self) -> float:
        """When the keeper takes over. The agent postpones this for as long as it is on time."""
        return self._values[1]

    @due_s.setter
    def due_s(self, value: float) -> None:
        self._values[1] = value

    @property
    def held_until_s(self) -> float:
        """The end of the lease that the keeper has got. The keeper writes it."""
        return self._values[2]

    @held_until_s.setter
    def held_until_s(self, value: float) -> None:
        self._values[2] = value

    def store_held_lease(self, file: str) -> None:
        """Write a held lease for the next agent process, so that it freezes no sandbox.

        Call this only at the end, so that a slow disk cannot delay the calls to the leader.
        """
        if self.held_until_s > max(self.renewed_until_s, time.monotonic()):
            with contextlib.suppress(OSError), open(file, "w", encoding="ascii") as stream:
                json.dump(time.time() + self.held_until_s - time.monotonic(), stream)


class Keeper:
    """One thread calls `receive`, and another one `hold_forever`."""

    def __init__(self, times: SharedTimes) -> None:
        self._times = times
        self._contact: Contact | None = None
        #: The connections to supervisors, by descriptor.
        self._supervisors: dict[int, socket.socket] = {}
        #: Guards `_supervisors`, so that no descriptor is closed during its use.
        self._lock = threading.Lock()

    def receive(self, agent: socket.socket) -> None:
        """Read the agent's packets, and close ended connections. Return when the agent is gone."""
        with select.epoll() as events:
            events.register(agent, select.EPOLLIN)
            while True:
                for ready, _ in events.poll():
                    if ready != agent.fileno():
                        events.unregister(ready)
                        with self._lock:
                            self._supervisors.pop(ready).close()
                        continue
                    packet, descriptors, _, _ = socket.recv_fds(agent, _PACKET_BYTES_MAX, 1)
                    if not packet:
                        return
                    if packet != CONNECTION_PACKET:
                        self._contact = Contact(*json.loads(packet))
                    for each in descriptors:
                        events.register(each, select.EPOLLHUP)  # only the agent reads from it
                        with self._lock:
                            self._supervisors[each] = socket.socket(fileno=each)

    def hold_forever(self) -> None:
        """Hold the lease whenever the agent is late."""
        while True:
            begin_s = time.monotonic()
            contact = self._contact
            if contact is None or begin_s < self._times.due_s:
                time.sleep(_IDLE_S)
                continue
            if not is_stopped(os.getppid()):  # no tenant can cause that
                self.hold(contact)
            time.sleep(max(0, begin_s + contact.lease_s / _CALLS_PER_LEASE - time.monotonic()))

    def hold(self, contact: Contact) -> None:
        """Ask the leader for a new lease, and pass it on to the agent and the supervisors.

        Only a lease without a gap is extended. After a gap, the node may have been lost and have
        registered again, and only the agent can find out which sandboxes it still owns.
        """
        times = self._times
        end_s = max(times.renewed_until_s, times.held_until_s)
        if time.monotonic() >= end_s:
            return
        from prism_agent.cluster import keeper_calls

        until_s = keeper_calls.hold_lease(*contact)
        if until_s is None or time.monotonic() >= end_s:
            return
        times.held_until_s = until_s
        with self._lock:
            for connection in self._supervisors.values():
                with contextlib.suppress(OSError):  # the sandbox has ended
                    # A paused supervisor reads nothing, and its socket must not fill up.
                    if not _has_unread_requests(connection):
                        connection.send(keeper_calls.lease_request(until_s), socket.MSG_DONTWAIT)


def _has_unread_requests(connection: socket.socket) -> bool:
    return any(fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)))


def _main() -> None:
    add_missing_calls()
    times = SharedTimes(sys.stdout.fileno())
    keeper = Keeper(times)
    threading.excepthook = lambda _: os._exit(1)  # the agent starts another keeper
    threading.Thread(target=keeper.hold_forever, daemon=True).start()
    keeper.receive(socket.socket(fileno=sys.stdin.fileno()))
    times.store_held_lease(sys.argv[1])
    os._exit(0)  # the shutdown of gRPC can hang


if __name__ == "__main__":
    _main()
