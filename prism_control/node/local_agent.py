"""The agent that a control node starts on its own machine, as a separate process.

The agent ends when the control node is stopped. If the control node crashes, the agent continues
with the other control nodes, and the next `prismd` adopts it.
"""

import asyncio
import logging
import os
import signal
import subprocess
import sys
import time
from contextlib import closing, suppress
from typing import Final

import psutil

from prism_contract.addresses import Address, parse_address
from prism_contract.backoff import Backoff
from prism_contract.numerals import parse_integer
from prism_control.node.agent_heartbeats import AgentHeartbeats
from prism_control.node.machine_tokens import AGENT_TOKEN_FILE
from prism_control.node.settings import API_PORT, NodeSettings
from prism_control.raft.types import Member
from prism_daemon_base.exposure import agent_environment

logger = logging.getLogger(__name__)

#: With -P, Python does not import modules from the working directory.
_PROGRAM: Final = (sys.executable, "-P", "-m", "prism_agent.main")
#: How often to check whether the agent still runs. It may not be a child that can be waited for.
_POLL_S: Final = 0.5
#: Delay before the first restart of the agent. It doubles with each further restart.
_PAUSE_MIN_S: Final = 1.0
#: The longest delay, for an agent that cannot work on this machine. A run that lasts longer than
#: this resets the backoff.
_PAUSE_MAX_S: Final = 300.0
#: The time in which an agent that stands still can write its stacks, before it is killed.
_ABORT_TIMEOUT_S: Final = 3.0
#: With --on-exit=delete, an agent needs up to 30 s.
_STOP_TIMEOUT_S: Final = 40.0


class LocalAgent:
    """Keeps one agent running, with the name of the control node.

    Args:
        settings: The flags of the control node.
        me: The control node.
    """

    def __init__(self, settings: NodeSettings, me: Member) -> None:
        self._data_dir = settings.data_dir.absolute() / "agent"
        self._pid_file = settings.data_dir / "agent.pid"
        self._command = (*_PROGRAM, f"--data-dir={self._data_dir}", *_flags(settings, me))
        #: None if an earlier process has started the agent.
        self._child: subprocess.Popen[bytes] | None = None
        self._has_stalled = False

    async def run(self, has_token: asyncio.Event) -> None:
        """Start the agent, and restart it whenever it exits or stands still, until cancelled.

        Args:
            has_token: Set when the agent's join token has been written. An agent that has run
                before does not wait for this, because its sandboxes need the agent even while there
                is no leader.
        """
        if not self._data_dir.exists():
            await has_token.wait()
        backoff = Backoff(_PAUSE_MIN_S, _PAUSE_MAX_S, jitter=0)
        while True:
            started_s = time.monotonic()
            try:
                with closing(AgentHeartbeats(self._data_dir)) as heartbeats:
                    await self._run_once(heartbeats)
            except OSError as error:
                logger.error("cannot watch prism-agent: %s", error)
            # After a stall, the next agent must renew the lease of the node in time.
            if self._has_stalled or time.monotonic() - started_s > _PAUSE_MAX_S:
                self._has_stalled = False
                backoff.reset()
            pause_s = backoff.next_s()
            logger.warning(
                "the local prism-agent has ended, and starts again in %.0f s; if this machine "
                "is not to run sandboxes, use --agent=false",
                pause_s,
            )
            await asyncio.sleep(pause_s)

    async def _run_once(self, heartbeats: AgentHeartbeats) -> None:
        """Start or adopt the agent, and return when it has ended."""
        try:
            if self._find_process() is None:
                self._start(heartbeats.environment)
        except OSError as error:
            logger.error("cannot start prism-agent: %s", error)
        while (process := self._find_process()) is not None:
            with suppress(psutil.Error):
                # Count checks, not time: this process may have been stopped too.
                is_stopped = process.status() in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)
                if heartbeats.is_overdue(process.pid, 0 if is_stopped else _POLL_S):
                    logger.error("the local prism-agent stands still, and is restarted")
                    self._has_stalled = True
                    await self._end(process, signal.SIGABRT, _ABORT_TIMEOUT_S)
            await asyncio.sleep(_POLL_S)

    async def _end(self, process: psutil.Process, number: int, timeout_s: float) -> None:
        """Send a signal to the agent, and kill the agent if it does not end in time."""
        end_s = time.monotonic() + timeout_s
        with suppress(psutil.Error):
            process.send_signal(number)
            while self._find_process() is not None:
                if time.monotonic() > end_s:
                    process.kill()
                    break
                await asyncio.sleep(0.02)

    async def stop(self) -> None:
        """End the agent. Its sandboxes keep running, unless it has --on-exit=delete."""
        process = self._find_process()
        if process is None:
            return
        await self._end(process, signal.SIGTERM, _STOP_TIMEOUT_S)
        logger.info(
            "prism-agent has ended; to remove sandboxes that still run: prism-agent --purge "
            "--data-dir=%s",
            self._data_dir,
        )

    def _start(self, variables: dict[str, str]) -> None:
        has_store = any(each.startswith("--object-store") for each in self._command)
        environment = agent_environment(has_object_store=has_store) | variables
        # In its own session, the agent does not get Ctrl-C before the control node does.
        self._child = child = subprocess.Popen(  # noqa: S603
            self._command, stdin=subprocess.DEVNULL, env=environment, start_new_session=True
        )
        with suppress(OSError):
            # Sandboxes must not inherit the raised priority of a control node.
            os.setpriority(os.PRIO_PROCESS, child.pid, max(0, os.getpriority(os.PRIO_PROCESS, 0)))
        self._pid_file.write_text(str(child.pid), encoding="ascii")

    def _find_process(self) -> psutil.Process | None:
        """Return the agent; None if it does not run."""
        with suppress(OSError, ValueError, psutil.Error):
            if self._child is not None:
                return psutil.Process(self._child.pid) if self._child.poll() is None else None
            process = psutil.Process(parse_integer(self._pid_file.read_bytes().strip()))
            is_own = process.uids().real == os.getuid()
            if is_own and f"--data-dir={self._data_dir}" in process.cmdline():
                return process
        return None


def _flags(settings: NodeSettings, me: Member) -> list[str]:
    """Return the flags with which an agent is reachable wherever its control node is."""
    api = parse_address(me.api_address, "--api")
    listen = settings.api
    # Several control nodes on one machine use non-default ports, so their agents pick free ports.
    port, metrics_port = (7117, 9421) if api.port == API_PORT else (0, 0)
    control = Address("127.0.0.1", api.port) if listen.is_wildcard else api
    return [
        f"--name={me.name}",
        f"--control={control}",
        f"--started-by={me.api_address}",
        f"--listen={Address(listen.host, port)}",
        f"--advertise={Address(api.host, port)}",
        f"--metrics={Address(settings.metrics.host, metrics_port)}",
        f"--join-token-file={settings.data_dir.absolute() / AGENT_TOKEN_FILE}",
        f"--insecure={settings.insecure}",
        *([f"--zone={settings.zone}"] if settings.zone else ()),
        *(settings.agent_flags or ()),
    ]
