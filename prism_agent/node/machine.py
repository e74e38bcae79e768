"""The parts of the agent that depend on its machine: the journal, networks and runtimes."""

import json
import tempfile
from dataclasses import dataclass
from pathlib import Path

from prism.node.v1 import node_pb2
from prometheus_client import CollectorRegistry

from prism_agent.data.images.host import load_host_image
from prism_agent.data.images.image import Image
from prism_agent.linux import cgroup_discovery
from prism_agent.linux.cgroups import Cgroups
from prism_agent.linux.devices.pool import DevicePool
from prism_agent.linux.remedies import with_remedies
from prism_agent.metrics import AgentMetrics, UsageMetrics
from prism_agent.network.dns_server import DnsServers
from prism_agent.network.egress import NetworkManager
from prism_agent.network.proxy.manager import SecretProxy
from prism_agent.node.settings import Settings
from prism_agent.runtime import registry as runtime_registry
from prism_agent.runtime.base import VmSettings
from prism_agent.secret_store import SecretStore
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.journal import Journal
from prism_contract.threads import run_in_thread
from prism_daemon_base.capabilities import Capability


@dataclass(frozen=True, slots=True)
class SandboxPlatform:
    """The parts of an agent on which its sandboxes are built.

    Attributes:
        cgroups: The cgroups that limit the sandboxes; None means that the agent may not use any.
        journal: The records of the sandboxes on this machine.
        networks: Connects sandboxes.
        secrets: The values of secrets.
        secret_proxy: Adds secrets to requests of sandboxes.
        image: The image `host`.
        runtimes: The runtimes, with the results of their tests.
        devices: The devices that sandboxes can have.
    """

    cgroups: Cgroups | None
    journal: Journal
    networks: NetworkManager
    secrets: SecretStore
    secret_proxy: SecretProxy
    image: Image
    runtimes: runtime_registry.ProbeResults
    devices: DevicePool

    def create_metrics(self, registry: CollectorRegistry) -> AgentMetrics:
        """Return the agent's metrics, after adding those of this machine."""
        metrics = AgentMetrics(registry)
        metrics.disk_sync.set_function(self.journal.disk.delay_s)
        if self.cgroups is not None:
            UsageMetrics(registry, self.cgroups.total_usage)
        return metrics

    async def close(self) -> None:
        """Close the runtimes. Sandboxes keep running."""
        for runtime in self.runtimes.known.values():
            await runtime.close()


async def prepare_machine(
    settings: Settings, data: DataDirectory, cgroups: Cgroups | None
) -> SandboxPlatform:
    """Open the journal, and test which runtimes and networks work here.

    Raises:
        StartupError: No runtime works, or the journal cannot be read.
    """
    journal = Journal(data.sandboxes)
    secrets = SecretStore()
    secret_proxy = SecretProxy(secrets)
    networks = NetworkManager(
        journal,
        DnsServers(settings.dns_servers),
        cgroups,
        settings.egress,
        secret_proxy,
        settings.private_models,
    )
    image = await run_in_thread(load_host_image, data.path / "image")
    runtimes = await runtime_registry.probe(
        requested=settings.runtime,
        data=data,
        journal=journal,
        cgroups=cgroups,
        networks=networks,
        image=image,
        vm=settings.vm,
    )
    if runtimes.offers(Capability.NETWORKS):
        await networks.probe()
    directories = settings.cdi_spec_dirs if runtimes.offers(Capability.DEVICES) else ()
    devices = await run_in_thread(DevicePool, directories)
    return SandboxPlatform(
        cgroups=cgroups,
        journal=journal,
        networks=networks,
        secrets=secrets,
        secret_proxy=secret_proxy,
        image=image,
        runtimes=runtimes,
        devices=devices,
    )


async def selftest(runtime_flag: str, vm: VmSettings) -> bool:
    """Test the runtimes that --runtime allows, and print a line of JSON for each (--probe).

    Returns:
        Whether at least one of them works.
    """
    statuses = await _check_runtimes(runtime_flag, vm)
    for status in statuses:
        line = {
            "name": status.name,
            "ready": status.ready,
            "message": status.message,
            "version": status.version,
            "capabilities": list(status.capabilities),
        }
        print(json.dumps(line))
    return any(status.ready for status in statuses)


async def _check_runtimes(runtime_flag: str, vm: VmSettings) -> list[node_pb2.RuntimeStatus]:
    with tempfile.TemporaryDirectory(prefix="prism-probe-") as directory:
        data = DataDirectory(Path(directory) / "data")
        cgroups, _ = cgroup_discovery.find_on_this_machine(data.state.node_id)
        journal = Journal(data.sandboxes)
        known = runtime_registry.known_runtimes(data, journal, cgroups, vm=vm)
        try:
            image = load_host_image(data.path / "image")
            names = runtime_registry.candidates(runtime_flag, vm)
            statuses = await runtime_registry.probe_all([known[name] for name in names], image)
            if not any(each.ready for each in statuses):
                statuses[0].message = with_remedies(statuses[0].message, None)
            return statuses
        finally:
            for runtime in known.values():
                await runtime.close()
            if cgroups is not None:
                cgroups.close()
            journal.close()
            data.close()
