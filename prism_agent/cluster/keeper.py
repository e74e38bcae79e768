"""The agent's side of the lease keeper, which is the process in `keeper_process.py`."""

import asyncio
import contextlib
import json
import logging
import math
import os
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Final
from weakref import WeakSet

from prism_agent.cluster import keeper_process
from prism_agent.cluster.keeper_process import CONNECTION_PACKET, Contact, SharedTimes
from prism_agent.paths import python_environment

logger = logging.getLogger(__name__)

#: The keeper does not take over before this part of the lease has passed.
_PATIENCE_SHARE: Final = 1 / 3
#: How often the event loop shows that it is on time.
_TICK_S: Final = 0.5
#: A tick with a longer delay is late. A renewal needs a dozen turns of the loop or more.
_LATE_S: Final = 0.1
#: The pause before a keeper that has ended is started again.
_RESTART_S: Final = 1.0


class LeaseKeeper:
    """Runs the keeper, and tells it what it needs. No method waits for that process.

    Args:
        lease_file: Where the keeper leaves its lease for the next agent process.
    """

    def __init__(self, lease_file: Path) -> None:
        self._lease_file = lease_file
        self._memory = os.memfd_create("lease")
        os.ftruncate(self._memory, SharedTimes.SIZE_BYTES)
        self._times = SharedTimes(self._memory)
        #: The socket to the process; None while none runs.
        self._socket: socket.socket | None = None
        #: The contact and the connections that the current process has got.
        self._contact: Contact | None = None
        self._shared = WeakSet[socket.socket]()
        #: Whether the event loop was late since the last renewal.
        self._was_late = False

    @property
    def held_until_s(self) -> float:
        """The monotonic time until which the keeper has extended the lease; 0 if it never has."""
        return self._times.held_until_s

    def record_renewal(self, until_s: float, contact: Contact) -> None:
        """Record that the agent itself has renewed the lease, until a monotonic time."""
        times = self._times
        if times.renewed_until_s < times.held_until_s <= until_s:
            logger.warning("the lease keeper has held the lease while the event loop was late")
        if not times.renewed_until_s:
            with contextlib.suppress(OSError):
                self._lease_file.unlink()  # the agent has stored a newer lease
        times.renewed_until_s = until_s
        times.due_s = until_s - (1 - _PATIENCE_SHARE) * contact.lease_s
        self._was_late = False
        if contact != self._contact and self._send(json.dumps(contact).encode()):
            self._contact = contact

    def suspend(self) -> None:
        """Hold no lease until the next renewal, because the node must look as if it had crashed."""
        self._times.due_s = math.inf

    def share(self, connection: socket.socket) -> None:
        """Let the keeper extend the lease of the supervisor behind a connection.

        Call this with each renewal: a keeper can be new, or too busy to take the connection.
        """
        if connection not in self._shared and self._send(CONNECTION_PACKET, connection.fileno()):
            self._shared.add(connection)

    def _send(self, packet: bytes, *descriptors: int) -> bool:
        if self._socket is None:
            return False
        try:
            socket.send_fds(self._socket, [packet], descriptors)
        except OSError:
            return False
        return True

    async def run(self) -> None:
        """Keep one process running, until cancelled."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._tick())
                while True:
                    try:
                        problem = f"it has ended with the status {await self._run_process()}"
                    except OSError as error:
                        problem = str(error)
                    logger.warning("the lease keeper must start again", extra={"why": problem})
                    await asyncio.sleep(_RESTART_S)
        finally:
            self._times.store_held_lease(str(self._lease_file))
            os.close(self._memory)

    async def _tick(self) -> None:
        """Keep the keeper idle while the event loop is on time.

        If renewals fail although the loop is on time, the cause is the network or the control
        plane. Calls from the keepers of all nodes would then only add load.
        """
        while True:
            before_s = time.monotonic()
            await asyncio.sleep(_TICK_S)
            now_s = time.monotonic()
            self._was_late |= now_s - before_s > _TICK_S + _LATE_S
            if not self._was_late:
                self._times.due_s = max(self._times.due_s, now_s + 2 * _TICK_S)

    async def _run_process(self) -> int:
        own, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with own:
            with other:
                process = self._start(other)
            own.setblocking(False)
            self._socket = own
            try:
                with contextlib.suppress(ConnectionError):
                    await asyncio.get_running_loop().sock_recv(own, 1)  # returns at its end
            finally:
                self._socket = None
                self._contact = None
                self._shared.clear()
                process.kill()
                process.wait()
        return process.returncode

    def _start(self, channel: socket.socket) -> "subprocess.Popen[bytes]":
        for_grpc = {name: it for name, it in os.environ.items() if name.startswith("GRPC_")}
        return subprocess.Popen(  # noqa: S603
            # Without the module `site`, it starts in half the time.
            [sys.executable, "-SP", "-m", keeper_process.__name__, self._lease_file],
            env={**for_grpc, **python_environment()},
            stdin=channel.fileno(),
            stdout=self._memory,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
