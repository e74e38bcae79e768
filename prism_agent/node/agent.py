"""The agent process: serves the node's API, and shuts down. `parts.py` creates its parts."""

import asyncio
import logging
import math
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Final

from prometheus_client import CollectorRegistry

from prism_agent import limits
from prism_agent.api.peers import PeerCheck, ask_leader
from prism_agent.api.services import CallerCheck
from prism_agent.data.disks.freeze import thaw_disks
from prism_agent.data.disks.network_volumes import open_directory
from prism_agent.data.object_store.bucket import Bucket
from prism_agent.linux.node_size import pool_size
from prism_agent.node.certificate import AgentCertificate
from prism_agent.node.parts import AgentParts, BuiltParts
from prism_agent.node.settings import PORT, Settings
from prism_agent.storage.directory import DataDirectory, NetworkDirectory
from prism_contract.addresses import Address, parse_address
from prism_contract.errors import StartupError
from prism_contract.rpc import tls
from prism_contract.threads import run_in_thread
from prism_daemon_base import memory, tracing
from prism_daemon_base.grpc_server.call_guard import CallMetrics
from prism_daemon_base.grpc_server.server import RpcServer
from prism_daemon_base.listening import own_host
from prism_daemon_base.metrics_server import MetricsServer
from prism_daemon_base.watchdog import Watchdog

logger = logging.getLogger(__name__)

#: Time for calls in progress to end at a shutdown. Their execs keep running afterwards.
_DRAIN_S: Final = 1.0
#: Time to delete the sandboxes with --on-exit=delete. The next agent process deletes the rest.
_DELETE_TIMEOUT_S: Final = 30.0
#: How long the last steps of histories may take to reach their replicas.
_FLUSH_TIMEOUT_S: Final = 10.0
#: After the agent starts, reads of missing data wait up to this time for a session.
_FIRST_SESSION_S: Final = 20.0
#: Reads that need the leader wait this long after the end of a session. That covers an election.
_NEXT_SESSION_S: Final = 10.0
#: Time between two checks for a new session during that wait.
_POLL_INTERVAL_S: Final = 0.05


class Agent:
    """One agent. `run` serves until SIGTERM, SIGINT or a call of `stop`."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._watchdog = Watchdog()
        self._stop = asyncio.Event()
        self._started_s = time.monotonic()
        self.listening: Address | None = None
        self._parts: AgentParts | None = None

    def stop(self) -> None:
        """End `run`. The setting `on_exit` says what happens to the sandboxes."""
        self._stop.set()

    async def run(self) -> None:
        """Serve until asked to stop.

        Raises:
            StartupError: The agent cannot start.
        """
        settings = self._settings
        threads = ThreadPoolExecutor(pool_size(limits.THREADS_MAX), "agent")
        asyncio.get_running_loop().set_default_executor(threads)
        bucket = None if settings.object_store is None else Bucket(settings.object_store)
        network_volumes = settings.network_volumes
        directory_id = (
            await run_in_thread(open_directory, network_volumes) if network_volumes else ""
        )
        data = DataDirectory(settings.data_dir)
        try:
            name = data.choose_name(settings.name)
            self._settings = replace(
                settings, name=name, control=settings.control or data.read_members()
            )
            tracing.name_instance(name)
            if network_volumes:
                data.network_volumes = NetworkDirectory(network_volumes, directory_id, name)
            await AgentCertificate(self._settings, data).obtain()
            await self._run(data, bucket)
        finally:
            data.close()

    async def _run(self, data: DataDirectory, bucket: Bucket | None) -> None:
        settings = self._settings
        registry = CollectorRegistry()
        check = CallerCheck(settings.control, PeerCheck(partial(ask_leader, self._leader_address)))
        server = RpcServer(
            _listen_address(settings),
            "--listen",
            CallMetrics(registry),
            identify=check.identify,
            audit=settings.audit,
            is_metered=True,
        )
        # Bind first, so that a port that is in use is reported before anything else happens.
        self.listening = check.address = server.bind()
        self._settings = replace(settings, advertise=_advertised(settings, self.listening))
        try:
            if settings.control:
                # Before any sandbox or volume is touched: those of a copy belong to the original.
                data.home.enter(self._settings.advertise)
            metrics_server = MetricsServer(
                settings.metrics, "--metrics", registry, self._ready, self._watchdog.problem
            )
            try:
                # First, because an earlier agent process may have left a sandbox's disk frozen.
                await run_in_thread(thaw_disks, data.frozen)
                self._parts = AgentParts(
                    self._settings, data, bucket, self._wait_for_session, self._watchdog
                )
                async with self._parts.content, self._parts.store:
                    built = await self._parts.build(registry, server, check.identify)
                    await self._serve(server, metrics_server, built)
                    await built.close(releases_volumes=settings.on_exit == "delete")
            finally:
                metrics_server.stop()
                if self._parts is not None:
                    await self._parts.close()
        finally:
            await server.stop(0)

    async def _serve(
        self, server: RpcServer, metrics_server: MetricsServer, built: BuiltParts
    ) -> None:
        sandboxes = built.sandboxes
        networks = built.machine.networks
        await server.start()
        metrics_server.start()
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self.stop)
        settings = self._settings
        logger.info(
            "serving",
            extra={
                "node": settings.name,
                "listen": str(self.listening),
                "metrics": str(metrics_server.address),
                "runtimes": ",".join(each.name for each in built.node.runtimes if each.ready),
            },
        )
        async with asyncio.TaskGroup() as group:
            group.create_task(networks.dns_servers.run())
            group.create_task(sandboxes.run())
            await sandboxes.started.wait()
            await server.set_serving(True)
            self._watchdog.notify_ready()
            tasks = [group.create_task(run()) for run in built.background]
            tasks.append(group.create_task(memory.release_periodically()))
            with self._watchdog.watching():
                await self._stop.wait()
            logger.info("stopping", extra={"sandboxes": settings.on_exit})
            for task in tasks:
                task.cancel()
            await server.stop(_DRAIN_S)
            if settings.on_exit == "delete" and not await sandboxes.delete_all(_DELETE_TIMEOUT_S):
                logger.warning(
                    "some sandboxes are not deleted; prism-agent deletes them at its next start"
                )
            await sandboxes.histories.logs.flush_all(_FLUSH_TIMEOUT_S)
            sandboxes.close()
            networks.dns_servers.stop()

    def _leader_address(self) -> str:
        return "" if self._parts is None else self._parts.leader_address()

    def _wait_for_session(self, lost_s: float = -math.inf) -> None:
        """Block until there is a session, or until a timeout after the start or after `lost_s`."""
        end_s = max(self._started_s + _FIRST_SESSION_S, lost_s + _NEXT_SESSION_S)
        while self._settings.control and not self._leader_address() and not self._stop.is_set():
            if time.monotonic() > end_s:
                return
            time.sleep(_POLL_INTERVAL_S)

    def _ready(self) -> tuple[bool, str]:
        if self._stop.is_set():
            return False, "stopping"
        session = None if self._parts is None else self._parts.session
        if session is not None and not session.connected_to:
            return False, f"no control session: {session.last_error}"
        return True, "ok"


def _listen_address(settings: Settings) -> Address:
    """Return the address of the node's API.

    Raises:
        StartupError: Other machines would have to connect, without TLS or --insecure.
    """
    is_remote = any(not parse_address(each, "--control").is_loopback for each in settings.control)
    is_public = tls.is_enabled() or is_remote
    listen = settings.listen or Address("::" if is_public else "127.0.0.1", PORT)
    if tls.is_enabled():
        return listen
    if settings.insecure:
        logger.warning("--insecure: anyone who reaches %s can run code in sandboxes", listen)
    elif not listen.is_loopback:
        raise StartupError(
            f"other machines could connect to {listen}, and this node has no certificate: add the "
            "PRISM_JOIN_TOKEN that `prismctl invite agent` prints, or listen on 127.0.0.1, or give "
            "--insecure if you trust the network"
        )
    return listen


def _advertised(settings: Settings, listening: Address) -> str:
    """Return the address at which control nodes reach this node."""
    if settings.advertise:
        given = parse_address(settings.advertise, "--advertise")
        return str(Address(given.host, given.port or listening.port))
    if not listening.is_wildcard:
        return str(listening)
    control = (parse_address(each, "--control") for each in settings.control)
    return str(Address(own_host(control, [listening]), listening.port))
