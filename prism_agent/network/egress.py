"""Gives sandboxes network access: namespace, firewall rules, relay and DNS server of each one."""

import asyncio
import logging
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.errors import StartError
from prism_agent.linux.cgroups import Cgroups
from prism_agent.linux.network_namespace import enter_network_namespace, run_in_new_thread
from prism_agent.linux.process import Process
from prism_agent.network import namespace, policy, reasons, relay_process, tools
from prism_agent.network.connection_log import ConnectionLogs, DnsLog
from prism_agent.network.dns_server import DnsServers
from prism_agent.network.policy import DNS_ADDRESS, PEER, PEER_ADDRESSES, Policy
from prism_agent.network.private_networks import PrivateNetworks
from prism_agent.network.proxied_hosts import ProxiedHosts, hosts_of
from prism_agent.network.proxy.manager import SecretProxy
from prism_agent.paths import RELAY
from prism_agent.secret_store import SecretStore, download_mode
from prism_agent.storage.file_remover import remove_tree
from prism_agent.storage.journal import Journal
from prism_agent.storage.record import Record
from prism_contract.downloads import Mode
from prism_contract.egress import Address, Network
from prism_contract.errors import InvalidArgumentError
from prism_contract.model_urls import parse_model_url
from prism_contract.names import generate_id
from prism_contract.threads import run_in_thread

logger = logging.getLogger(__name__)

_Result = TypeVar("_Result")

#: File in a sandbox's directory that its network namespace is mounted on.
_FILE: Final = "network"
#: The /etc/resolv.conf of all sandboxes, even those without a network. They can get a network
#: later, and some programs read the file only once.
RESOLV_CONF: Final = f"nameserver {DNS_ADDRESS}\n"
#: The message for users if a sandbox needs a network, but no node offers one.
_NOT_ENABLED: Final = "start prism-agent with --egress (local cluster: PRISM_EGRESS=1 prismctl up)"
#: Interval at which `watch` checks that all relays run. Without a relay a sandbox reaches nothing.
_WATCH_INTERVAL_S: Final = 5.0


def namespace_path(directory: Path) -> Path:
    """Return the file that a sandbox's network namespace is mounted on.

    The file exists only if the sandbox's record has a device.

    Args:
        directory: Directory of the sandbox.
    """
    return directory / _FILE


@dataclass(slots=True)
class _ActiveNetwork:
    """The network of a running sandbox."""

    #: Where the sandbox may connect to; None: only to its private network, which needs no relay.
    policy: Policy | None
    #: Whether it has a private network.
    is_private: bool = False
    #: Its project; empty means the default one.
    project: str = ""
    port_reserve: int = 0
    #: Whether `policy` is known to be in effect. An earlier agent may have failed to apply it.
    is_applied: bool = False
    #: Counts how often the rules were replaced. A lookup that began under earlier rules does not
    #: open the firewall.
    generation: int = 0
    #: Name of the sandbox's cgroup; empty means that the sandbox has not started yet, or has none.
    cgroup: str = ""
    #: Held while the relay is started or ended.
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def relayed(self) -> Policy | None:
        """The policy if the sandbox has a relay, otherwise None. A replay has no relay."""
        return None if self.policy is None or self.policy.downloads is Mode.REPLAY else self.policy

    def rules(self, *, keeps_open: bool = False) -> str:
        """Return the transaction that loads its firewall rules; see `policy.rules`."""
        peers = str(PEER_ADDRESSES) if self.is_private else ""
        wanted = self.policy or Policy()
        rewrites = tools.can_rewrite_packets()
        return policy.rules(wanted, peers, keeps_open=keeps_open, rewrites=rewrites)


class NetworkManager:
    """Creates, restores and removes the networks of all sandboxes on this node.

    Invariant: no unfiltered packet passes a sandbox's device. The firewall rules are loaded before
    the device is created.

    Args:
        journal: Stores the sandbox records.
        dns_servers: Serve DNS inside the sandboxes. The caller must run them.
        cgroups: The cgroups of the sandboxes, if this machine has any.
        is_enabled: Whether new sandboxes can have a network.
        secret_proxy: Adds secrets to requests of sandboxes. The caller must run it.
        model_networks: The private networks in which sandboxes may have their models.
    """

    def __init__(
        self,
        journal: Journal,
        dns_servers: DnsServers,
        cgroups: Cgroups | None = None,
        is_enabled: bool = False,
        secret_proxy: SecretProxy | None = None,
        model_networks: Sequence[Network] = (),
    ) -> None:
        self._model_networks = model_networks
        self._journal = journal
        self.dns_servers = dns_servers
        self._cgroups = cgroups
        self._is_enabled = is_enabled
        self.connections = ConnectionLogs(journal.directory)
        self.proxied_hosts = ProxiedHosts(
            secret_proxy or SecretProxy(SecretStore()), dns_servers, self._open_namespace
        )
        self._active: dict[str, _ActiveNetwork] = {}
        #: The project and its reserved port range for each network, also while it is being created.
        self._reserves: dict[str, tuple[str, int]] = {}
        self.private_networks = PrivateNetworks(self._open_namespace)
        #: Serializes the firewall changes for resolved names.
        self._firewall_lock = asyncio.Lock()
        self.status = node_pb2.EgressStatus(
            ready=False, message="not checked: no runtime of this node has networks"
        )

    # ── probe ──

    async def probe(self) -> node_pb2.EgressStatus:
        """Create and remove test networks, and store and return whether egress works."""
        await self.private_networks.probe()
        problem = _unsupported_reason() if self._is_enabled else _NOT_ENABLED
        if not problem:
            try:
                await self._create_test_network()
            except (OSError, StartError) as error:
                problem = str(error.strerror if isinstance(error, OSError) else error)
        self.status = node_pb2.EgressStatus(ready=not problem, message=problem or "")
        return self.status

    async def _create_test_network(self) -> None:
        sandbox_id = generate_id("probe")
        directory = self._journal.directory(sandbox_id)
        try:
            await self._create(sandbox_id, _ActiveNetwork(Policy()))
        finally:
            await self._remove(sandbox_id)
            remove_tree(directory)

    # ── one network ──

    async def create(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Create the network that a sandbox's spec asks for, if any. Call this before the start.

        Raises:
            StartError: The network cannot be created. Call `remove` to remove its remains.
        """
        try:
            network = _network_from_spec(spec, self._model_networks)
        except InvalidArgumentError as error:
            raise StartError(f"invalid network in the spec: {error}") from None
        await self.remove(record)
        if network is None:
            return
        # Only at the start: if an agent restarts without the flag, it must still manage the rules.
        if network.policy is not None and (why := network.policy.why_model_is_forbidden()):
            raise StartError(why)
        if network.policy is not None and not self.status.ready:
            raise StartError(f"this node cannot give sandboxes a network: {self.status.message}")
        if network.is_private:
            self.private_networks.reserve(record, spec.network.private)
        self._reserve_ports(record, network)
        # Save this first, so that a restarted agent removes the network.
        record.device = PEER if network.relayed is None else namespace.DEVICE
        await run_in_thread(self._journal.save, record)
        try:
            await self.connections.open(record.sandbox_id)
            await self._create(record.sandbox_id, network)
            await self._serve(record.sandbox_id, network, spec)
        except OSError as error:
            text = f"cannot create the sandbox's network: {error.strerror}"
            raise StartError(text) from None

    def _reserve_ports(self, record: Record, network: _ActiveNetwork) -> None:
        project = network.project = record.wanted.project
        taken = dict(self._reserves.values())
        record.port_reserve = relay_process.choose_port_reserve(project, taken)
        network.port_reserve = record.port_reserve
        self._reserves[record.sandbox_id] = project, record.port_reserve

    async def _create(self, sandbox_id: str, network: _ActiveNetwork) -> None:
        path = namespace_path(self._journal.directory(sandbox_id))
        await run_in_new_thread(partial(namespace.create, path))
        self._active[sandbox_id] = network
        async with network.lock:
            await self._connect(sandbox_id, network)

    async def _serve(
        self, sandbox_id: str, network: _ActiveNetwork, spec: sandbox_pb2.SandboxSpec
    ) -> None:
        """Start the agent's services for a network: DNS and the proxy."""
        await self._start_dns(sandbox_id, network)
        if spec.model or download_mode(spec) is not Mode.DIRECT:
            divert = partial(namespace.divert, policy.DIVERT_MARK, policy.PROXY_ADDRESS)
            await self._run_inside(sandbox_id, divert)
        await self._start_proxy(sandbox_id, network, spec)
        if network.is_private:
            await self.private_networks.join(sandbox_id)
        network.is_applied = True

    async def _start_proxy(
        self, sandbox_id: str, network: _ActiveNetwork, spec: sandbox_pb2.SandboxSpec
    ) -> None:
        if network.policy is not None:
            directory = self._journal.directory(sandbox_id)
            await self.proxied_hosts.serve(
                sandbox_id, network.project, directory, spec, network.policy
            )

    async def _connect(self, sandbox_id: str, network: _ActiveNetwork) -> None:
        """Load the firewall rules, create the device, and start the relay."""
        rules = network.rules()
        if network.policy is None or network.relayed is None:
            await self._run_inside(sandbox_id, partial(namespace.restrict, rules))
            return
        await self.connections.begin_table(sandbox_id, network.policy)
        with_ipv6 = namespace.has_ipv6()
        descriptors: list[int] = []
        try:
            # The thread stores them, because a cancellation drops its result.
            await self._run_inside(
                sandbox_id, lambda: descriptors.extend(namespace.configure(rules, with_ipv6))
            )
            directory = self._journal.directory(sandbox_id)
            await run_in_thread(relay_process.start, directory, descriptors, network.port_reserve)
        finally:
            for each in descriptors:
                os.close(each)
        await run_in_thread(self._limit, sandbox_id, network)

    async def limit(self, record: Record, cgroup: str) -> None:
        """Count the relay's CPU time and memory as the sandbox's own. Call this after the start."""
        network = self._active.get(record.sandbox_id)
        if network is not None:
            network.cgroup = cgroup
            await run_in_thread(self._limit, record.sandbox_id, network)

    def _limit(self, sandbox_id: str, network: _ActiveNetwork) -> None:
        if self._cgroups is None or not network.cgroup or network.relayed is None:
            return
        try:
            relay_process.enter(
                self._journal.directory(sandbox_id), self._cgroups.procs_files(network.cgroup)
            )
        except OSError as error:
            # The sandbox may have ended already.
            logger.warning(
                "cannot limit the relay of a sandbox",
                extra={"sandbox": sandbox_id, "error": str(error)},
            )

    async def _run_inside(self, sandbox_id: str, work: Callable[[], _Result]) -> _Result:
        """Run a blocking function in a sandbox's network namespace."""
        descriptor = self._open_namespace(sandbox_id)

        def enter_and_work() -> _Result:
            enter_network_namespace(descriptor)
            return work()

        try:
            return await run_in_new_thread(enter_and_work)
        finally:
            os.close(descriptor)

    def _open_namespace(self, sandbox_id: str) -> int:
        path = namespace_path(self._journal.directory(sandbox_id))
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    async def _start_dns(self, sandbox_id: str, network: _ActiveNetwork) -> None:
        """Start the DNS server inside a sandbox's network namespace. It also logs refused names."""
        wanted = network.policy or Policy()
        generation = network.generation

        async def open_firewall(groups: list[int], addresses: list[Address]) -> None:
            text = policy.open_rules(groups, addresses)
            # The kernel applies one change at a time anyway. The lock limits the DNS servers of all
            # sandboxes to one thread.
            async with self._firewall_lock:
                if network.generation != generation:
                    raise OSError(0, "the rules have changed")
                await self._run_inside(sandbox_id, partial(tools.nft, text))

        descriptor = self._open_namespace(sandbox_id)
        try:
            find_peer = partial(self.private_networks.find, sandbox_id)
            log = DnsLog(
                partial(self.connections.record_dns_answer, sandbox_id),
                partial(self.connections.add, sandbox_id),
            )
            await self.dns_servers.add(
                sandbox_id=sandbox_id,
                project=network.project,
                namespace=descriptor,
                policy=wanted,
                open_firewall=open_firewall,
                find_peer=find_peer,
                log=log,
            )
        finally:
            os.close(descriptor)

    async def update(
        self, record: Record, spec: sandbox_pb2.SandboxSpec, cgroup: str, process: Process | None
    ) -> None:
        """Change where a running sandbox may connect to, also if it has no network yet.

        Existing connections stay open if rules are only added. Otherwise they are all closed.

        Args:
            record: The sandbox's record.
            spec: Its new spec.
            cgroup: The cgroup for its relay; empty if there is none.
            process: Its first process, if its programs use the network namespace of this process.

        Raises:
            OSError: The rules could not be changed. Until the next attempt, the sandbox may reach
                nothing. If the spec is invalid, it reaches only its private network.
        """
        self.proxied_hosts.resize(record.sandbox_id, spec)
        try:
            wanted = _network_from_spec(spec, self._model_networks)
        except InvalidArgumentError as error:
            # The new rules may allow less than the old ones, so the old ones must not stay.
            await self._close(record, cgroup, process)
            raise OSError(0, f"its network is closed, because of invalid rules: {error}") from None
        if wanted is not None and wanted.policy is not None:
            await self._apply(record, wanted.policy, cgroup, process)

    async def _close(self, record: Record, cgroup: str, process: Process | None) -> None:
        """Remove all rules of a running sandbox, and end its connections through the relay."""
        active = self._active.get(record.sandbox_id)
        if active is not None and active.policy is not None:
            await self._apply(record, Policy(downloads=active.policy.downloads), cgroup, process)
        elif record.device == namespace.DEVICE:
            # `adopt` could not parse the spec either, and the earlier agent's relay still runs.
            await run_in_thread(relay_process.end, self._journal.directory(record.sandbox_id))

    async def _apply(
        self, record: Record, wanted: Policy, cgroup: str, process: Process | None
    ) -> None:
        """Put a policy into effect; see `update`."""
        sandbox_id = record.sandbox_id
        active = self._active.get(sandbox_id)
        if (active is None or active.policy is None) and not self.status.ready:
            raise OSError(0, f"this node cannot give sandboxes a network: {self.status.message}")
        if active is None:
            if process is None:
                raise OSError(0, "the sandbox gets its network at its next start")
            # There is no await since the lookup above. From now on, `remove` waits for the lock.
            active = self._active[sandbox_id] = _ActiveNetwork(None, cgroup=cgroup)
            self._reserve_ports(record, active)
            record.device = PEER
        async with active.lock:
            if self._active.get(sandbox_id) is not active:  # the sandbox has ended meanwhile
                return
            if active.is_applied and active.policy == wanted:
                return
            if active.policy is None:
                await self._prepare_first_relay(record, process)
            only_adds = await self._extend(sandbox_id, active, wanted)
            active.policy = wanted
            active.is_applied = False
            self.proxied_hosts.change(sandbox_id, wanted, ends_connections=not only_adds)
            if only_adds:
                rules = active.rules(keeps_open=True)
                await self._run_inside(sandbox_id, partial(tools.nft, rules))
                await self._start_dns(sandbox_id, active)
            else:
                await self._reconnect(sandbox_id, active)
            active.is_applied = True

    async def _prepare_first_relay(self, record: Record, process: Process | None) -> None:
        """Prepare a running sandbox for its first relay, as `create` does for a new sandbox."""
        # Save this first, so that a restarted agent completes the network, or removes it.
        record.device = namespace.DEVICE
        await run_in_thread(self._journal.save, record)
        await self.connections.open(record.sandbox_id)
        path = namespace_path(self._journal.directory(record.sandbox_id))
        await run_in_thread(namespace.mount_existing, path, process)

    async def _extend(self, sandbox_id: str, network: _ActiveNetwork, wanted: Policy) -> bool:
        """Return whether a policy only adds rules to the current one. If so, update the relay."""
        if network.policy is None:
            return False
        if network.relayed is None:
            earlier = reasons.rules_of(network.policy)
            rules = reasons.rules_of(wanted)
            return network.is_applied and reasons.added_rules(earlier, rules) is not None
        # The table has the rules of the relay's connections, also after a restart of the agent.
        is_running = relay_process.is_running(self._journal.directory(sandbox_id))
        return is_running and await self.connections.extend_table(sandbox_id, wanted)

    async def _reconnect(self, sandbox_id: str, network: _ActiveNetwork) -> None:
        """Replace the rules, the relay and the DNS server of a sandbox. Its lock must be held."""
        # End the relay, because it would keep the connections that the old rules have allowed.
        await run_in_thread(relay_process.end, self._journal.directory(sandbox_id))
        async with self._firewall_lock:  # a lookup may be opening an address
            network.generation += 1
        await self._connect(sandbox_id, network)
        # The new rules do not contain the addresses that were open for names: forget the answers.
        await self._start_dns(sandbox_id, network)

    async def adopt(
        self, record: Record, spec: sandbox_pb2.SandboxSpec, cgroup: str, process: Process | None
    ) -> None:
        """Take over the network of a running sandbox after a restart of the agent.

        The relay has continued to run; only the DNS server must be started again.

        Args:
            record: The sandbox's record.
            spec: The sandbox's spec.
            cgroup: The cgroup for its relay; empty if there is none.
            process: Its first process.
        """
        try:
            active = _network_to_adopt(spec, self._model_networks)
            if active is None:
                return
            active.cgroup = cgroup
            active.project = record.wanted.project
            active.port_reserve = record.port_reserve
            self._reserves[record.sandbox_id] = active.project, active.port_reserve
            self._active[record.sandbox_id] = active
            await self.connections.open(record.sandbox_id)
            directory = self._journal.directory(record.sandbox_id)
            path = namespace_path(directory)
            await run_in_thread(namespace.mount_existing, path, process)
            if active.is_private:
                self.private_networks.restore(record, spec.network.private)
            if active.relayed is not None and not relay_process.is_running(directory):
                async with active.lock:
                    await run_in_thread(relay_process.end, directory)  # its connector may run
                    await self._connect(record.sandbox_id, active)
            await self._start_dns(record.sandbox_id, active)
            await self._start_proxy(record.sandbox_id, active, spec)
        except (OSError, InvalidArgumentError) as error:
            logger.warning(
                "cannot restore the network of a sandbox",
                extra={"sandbox": record.sandbox_id, "error": str(error)},
            )

    async def remove(self, record: Record) -> None:
        """Remove the network of a sandbox, if it has one. All its processes must have ended.

        Raises:
            OSError: A part could not be removed.
        """
        self.dns_servers.remove(record.sandbox_id)
        self.proxied_hosts.remove(record.sandbox_id)
        if record.device:
            await self._remove(record.sandbox_id)
            # Only after `_remove`: otherwise `watch` would restart the relay during this wait.
            await self.proxied_hosts.finish(record.sandbox_id)
            await self.connections.close(record.sandbox_id)
            record.device = record.address = ""

    async def _remove(self, sandbox_id: str) -> None:
        directory = self._journal.directory(sandbox_id)
        self._reserves.pop(sandbox_id, None)
        network = self._active.get(sandbox_id) or _ActiveNetwork(Policy())
        async with network.lock:
            # Not earlier: if this call is cancelled, the next one must wait for the same lock.
            self._active.pop(sandbox_id, None)
            self.dns_servers.remove(sandbox_id)  # the holder of the lock may have started it again
            await run_in_thread(relay_process.end, directory)
            remove = partial(namespace.remove, namespace_path(directory))
            await self.private_networks.leave(sandbox_id, remove)

    # ── all networks ──

    async def watch(self) -> None:
        """Restart relays that have ended, for example for lack of memory, until cancelled."""
        while True:
            await asyncio.sleep(_WATCH_INTERVAL_S)
            for sandbox_id in list(self._active):
                try:
                    await self._restore(sandbox_id)
                except OSError as error:
                    logger.error(
                        "cannot restore the network of a sandbox",
                        extra={"sandbox": sandbox_id, "error": error.strerror or str(error)},
                    )

    async def _restore(self, sandbox_id: str) -> None:
        network = self._active.get(sandbox_id)
        if network is None or network.relayed is None:
            return
        async with network.lock:
            directory = self._journal.directory(sandbox_id)
            if self._active.get(sandbox_id) is not network or relay_process.is_running(directory):
                return
            logger.error("the relay of a sandbox has ended", extra={"sandbox": sandbox_id})
            await self._reconnect(sandbox_id, network)

    async def sweep(self, keep: set[str]) -> list[str]:
        """Remove the networks of sandboxes that are not in `keep`.

        Args:
            keep: Ids of the sandboxes that exist.

        Returns:
            A description of each removed item.
        """
        try:
            return await run_in_thread(self._end_unknown_relays, keep)
        except OSError as error:
            # This must not prevent the agent from starting. The next one tries again.
            logger.warning(
                "cannot remove networks of deleted sandboxes",
                extra={"error": error.strerror or str(error)},
            )
            return []

    def _end_unknown_relays(self, keep: set[str]) -> list[str]:
        removed = []
        for entry in os.scandir(self._journal.path):
            if entry.name in keep or not entry.is_dir(follow_symlinks=False):
                continue
            directory = Path(entry.path)
            if relay_process.has_processes(directory):
                relay_process.end(directory)
                removed.append(f"relay of {entry.name}")
        return removed


def _network_from_spec(
    spec: sandbox_pb2.SandboxSpec, model_networks: Sequence[Network]
) -> _ActiveNetwork | None:
    """Return the network that a spec asks for; None means that it asks for none.

    Raises:
        InvalidArgumentError: The spec is invalid.
    """
    wanted = policy.with_downloads(policy.parse_policy(spec.network), download_mode(spec))
    wanted = policy.with_secret_hosts(wanted, hosts_of(spec))
    wanted = policy.with_model(wanted, parse_model_url(spec.model), model_networks)
    is_private = spec.network.HasField("private")
    return _ActiveNetwork(wanted, is_private) if wanted is not None or is_private else None


def _network_to_adopt(
    spec: sandbox_pb2.SandboxSpec, model_networks: Sequence[Network]
) -> _ActiveNetwork | None:
    """Like `_network_from_spec`, but if the rules are invalid, return the network without them.

    An update only replaces rules. It would not restore the private network or the proxy.
    """
    try:
        return _network_from_spec(spec, model_networks)
    except InvalidArgumentError:
        without_rules = sandbox_pb2.SandboxSpec()
        without_rules.CopyFrom(spec)
        without_rules.network.ClearField("allow")
        without_rules.network.ClearField("allow_dns")
        return _network_from_spec(without_rules, model_networks)


def _unsupported_reason() -> str | None:
    """Return why this machine cannot give sandboxes a network; None if no reason is known."""
    if os.geteuid() != 0:
        return "prism-agent must run as root"
    packages = tools.missing()
    if packages:
        return f"tools are not installed: run 'apt install {' '.join(packages)}' (Debian)"
    if not os.access(RELAY, os.X_OK):
        return "the relay is not built: run 'pip install -e .'"
    return namespace.missing_device()
