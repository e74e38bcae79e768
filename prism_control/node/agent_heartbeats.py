"""Receives the heartbeats of the local agent's event loop, as the watchdog of systemd does."""

import hashlib
import logging
import os
import re
import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from prism_contract.numerals import parse_integer
from prism_daemon_base.watchdog import SOCKET_VARIABLE, TIMEOUT_VARIABLE

logger = logging.getLogger(__name__)

#: The same as WatchdogSec= in the units.
_TIMEOUT_S: Final = 30
#: Extra time for an adopted agent, which may have announced its shutdown to the previous prismd.
_ADOPTION_GRACE_S: Final = 600
#: `struct ucred`: the process, user and group of a sender.
_SENDER: Final = struct.Struct("3i")
#: The agent's messages are shorter.
_MESSAGE_BYTES_MAX: Final = 64
#: Messages that one check reads. The agent sends two in a second.
_MESSAGES_MAX: Final = 1024


class AgentHeartbeats:
    """A socket whose name depends on the agent's directory, so that the next prismd has it too.

    Attributes:
        environment: The variables that make an agent send heartbeats.
    """

    def __init__(self, data_dir: Path) -> None:
        # An abstract name, because the path can be too long for a socket.
        name = f"prism-agent-{hashlib.sha256(os.fsencode(data_dir)).hexdigest()}"
        self.environment = {SOCKET_VARIABLE: f"@{name}", TIMEOUT_VARIABLE: f"{_TIMEOUT_S * 10**6}"}
        self._timeout_s: float = _TIMEOUT_S
        #: None before the first message, because a start can take any time.
        self._silent_s: float | None = None
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        #: Names the last agent that has sent a message, which proves that it can.
        self._sender_file = data_dir.with_name(f"{data_dir.name}.watched")
        self._earlier_sender = b""
        try:
            self._socket.bind(f"\0{name}")
            with suppress(OSError):
                self._earlier_sender = self._sender_file.read_bytes()
        except OSError as error:
            logger.warning("cannot watch the local prism-agent: %s", error.strerror)

    def is_overdue(self, pid: int, passed_s: float) -> bool:
        """Read the messages of a process, and return whether it has been silent for too long.

        Args:
            pid: The agent. All users of the machine can send messages.
            passed_s: The time since the last call in which the agent could run.
        """
        if self._earlier_sender:
            with suppress(OSError, psutil.Error):
                if self._earlier_sender == _identify(pid):
                    self._silent_s = -_ADOPTION_GRACE_S
            self._earlier_sender = b""
        with suppress(BlockingIOError):
            for _ in range(_MESSAGES_MAX):
                message, control, _, _ = self._socket.recvmsg(
                    _MESSAGE_BYTES_MAX, socket.CMSG_SPACE(_SENDER.size)
                )
                if _SENDER.unpack(control[0][2])[0] != pid:
                    passed_s = 0  # the message may have taken the place of a heartbeat
                    continue
                if self._silent_s is None:
                    with suppress(OSError, psutil.Error):
                        self._sender_file.write_bytes(_identify(pid))
                self._silent_s = 0
                if timeout := re.fullmatch(rb"WATCHDOG_USEC=(\d+)", message):
                    self._timeout_s = parse_integer(timeout[1]) / 10**6
        if self._silent_s is None:
            return False
        self._silent_s += passed_s
        return self._silent_s > self._timeout_s

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()


def _identify(pid: int) -> bytes:
    """Identify a process, and the network namespace in which the socket's name is valid."""
    return f"{pid} {psutil.Process(pid).create_time()} {os.readlink('/proc/self/ns/net')}".encode()
