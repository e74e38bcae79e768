"""The list of all runtimes, and the test of which of them work on this node."""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from prism.node.v1 import node_pb2

from prism_agent.data.images.image import Image
from prism_agent.linux import user_namespace
from prism_agent.linux.cgroups import Cgroups
from prism_agent.linux.remedies import with_remedies
from prism_agent.network.dns_server import DnsServers
from prism_agent.network.egress import NetworkManager
from prism_agent.runtime.base import Probe, Runtime, VmSettings
from prism_agent.runtime.fake import FakeRuntime
from prism_agent.runtime.gvisor.runtime import GvisorRuntime
from prism_agent.runtime.namespaces.rootless import RootlessRuntime
from prism_agent.runtime.namespaces.runtime import NamespaceRuntime
from prism_agent.runtime.networked import NetworkedRuntime
from prism_agent.runtime.vm.qemu import EMULATION, KVM
from prism_agent.runtime.vm.runtime import VmRuntime
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.journal import Journal
from prism_contract.errors import StartupError
from prism_daemon_base.capabilities import Capability

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class RuntimeDependencies:
    """The arguments from which runtimes are constructed.

    Attributes:
        data: The agent's data directory.
        journal: The records of all sandboxes.
        cgroups: The cgroups of the sandboxes; None if this machine has none that can be used.
        networks: Creates and removes the networks of sandboxes.
        vm: The settings of virtual machines.
        runtimes: The runtimes that are earlier in `RUNTIMES`, by name.
    """

    data: DataDirectory
    journal: Journal
    cgroups: Cgroups | None
    networks: NetworkManager
    vm: VmSettings
    runtimes: dict[str, Runtime]


def _namespaces(dependencies: RuntimeDependencies) -> Runtime:
    runtime_class = NamespaceRuntime if user_namespace.has_root() else RootlessRuntime
    return NetworkedRuntime(
        runtime_class(dependencies.data, dependencies.journal, dependencies.cgroups),
        dependencies.networks,
    )


def _gvisor(dependencies: RuntimeDependencies) -> Runtime:
    return NetworkedRuntime(
        GvisorRuntime(dependencies.data, dependencies.journal, dependencies.cgroups),
        dependencies.networks,
    )


def _vm(dependencies: RuntimeDependencies) -> Runtime:
    runtime = VmRuntime(
        dependencies.data, dependencies.journal, dependencies.cgroups, dependencies.vm
    )
    return NetworkedRuntime(runtime, dependencies.networks)


#: All runtimes, best first, each with the function that makes it. The first one has nearly all
#: features; a sandbox can still request another one. See docs/adr/0017-gvisor.md.
RUNTIMES: Final[dict[type[Runtime], Callable[[RuntimeDependencies], Runtime]]] = {
    NamespaceRuntime: _namespaces,
    GvisorRuntime: _gvisor,
    VmRuntime: _vm,
    FakeRuntime: lambda _: FakeRuntime(),
}
#: Variants of runtimes that the documentation also shows, by title.
VARIANTS: Final[dict[str, type[Runtime]]] = {"node without root": RootlessRuntime}
#: The value of --runtime for all runtimes that isolate programs.
AUTO: Final = "auto"
#: The values of --vm-accelerator.
ACCELERATORS: Final = (AUTO, KVM, EMULATION)
_NO_VM: Final = VmSettings()


def vm_settings(requested: str, kernel: str, accelerator: str) -> VmSettings:
    """Return the settings for the values of --runtime, --vm-kernel and --vm-accelerator."""
    allowed = (KVM, EMULATION) if requested == VmRuntime.name else (KVM,)
    return VmSettings(
        Path(kernel).absolute() if kernel else None,
        allowed if accelerator == AUTO else (accelerator,),
        include_in_auto=bool(kernel) or accelerator != AUTO,
    )


def candidates(requested: str, vm: VmSettings = _NO_VM) -> list[str]:
    """Return the names of the runtimes to test for a value of --runtime, best first."""
    if requested != AUTO:
        return [requested]
    # The probe of `vm` takes seconds, so a node offers it only if one of the --vm flags is set.
    return [name for name in names_with_programs() if name != VmRuntime.name or vm.include_in_auto]


def names_with_programs() -> list[str]:
    """Return the names of all runtimes that run programs, best first."""
    return [kind.name for kind in RUNTIMES if Capability.PROGRAMS in kind.capabilities]


def runs_programs(requested: str) -> bool:
    """Return whether sandboxes run programs with a value of --runtime."""
    return requested == AUTO or requested in names_with_programs()


@dataclass(frozen=True, slots=True)
class ProbeResults:
    """The runtimes of this node, by name."""

    #: The requested runtimes that work, best first. New sandboxes use these.
    working: dict[str, Runtime]
    #: All runtimes. They also stop sandboxes that an earlier agent process started.
    known: dict[str, Runtime]
    #: The result for each requested runtime.
    statuses: list[node_pb2.RuntimeStatus]

    def offers(self, capability: Capability) -> bool:
        """Return whether a working runtime has a capability."""
        return any(capability in each.capabilities for each in self.working.values())


def known_runtimes(
    data: DataDirectory,
    journal: Journal,
    cgroups: Cgroups | None,
    networks: NetworkManager | None = None,
    vm: VmSettings = _NO_VM,
) -> dict[str, Runtime]:
    """Return all runtimes by name, without testing them.

    If `networks` is None, the runtimes can remove networks but not create them.
    """
    networks = networks or NetworkManager(journal, DnsServers([]))
    dependencies = RuntimeDependencies(data, journal, cgroups, networks, vm, {})
    for runtime_class, create in RUNTIMES.items():
        dependencies.runtimes[runtime_class.name] = create(dependencies)
    return dependencies.runtimes


async def probe_all(runtimes: list[Runtime], image: Image) -> list[node_pb2.RuntimeStatus]:
    """Test each runtime with a sandbox of the image `host`, all at once; return the results."""
    async with asyncio.TaskGroup() as tests:
        results = [tests.create_task(_probe(runtime, image)) for runtime in runtimes]
    return [test.result() for test in results]


async def probe(
    requested: str,
    data: DataDirectory,
    journal: Journal,
    cgroups: Cgroups | None,
    networks: NetworkManager,
    image: Image,
    vm: VmSettings = _NO_VM,
) -> ProbeResults:
    """Test the requested runtime; `auto` tests all that isolate sandboxes.

    Raises:
        StartupError: No requested runtime works, so the agent must not run any sandbox.
    """
    known = known_runtimes(data, journal, cgroups, networks, vm)
    statuses = await probe_all([known[name] for name in candidates(requested, vm)], image)
    working = {each.name: known[each.name] for each in statuses if each.ready}
    if not working:
        for runtime in known.values():
            await runtime.close()
        reasons = "; ".join(f"{each.name}: {each.message}" for each in statuses)
        failure = f"--runtime={requested}: no runtime works on this node: {reasons}"
        raise StartupError(with_remedies(failure, data.path))
    return ProbeResults(working, known, statuses)


async def _probe(runtime: Runtime, image: Image) -> node_pb2.RuntimeStatus:
    try:
        async with asyncio.timeout(runtime.probe_timeout_s):
            result = await runtime.probe(image)
    except TimeoutError:
        message = f"the test sandbox did not start within {runtime.probe_timeout_s:g} s"
        result = Probe(ready=False, message=message)
    logger.info(
        "tested a runtime",
        extra={"runtime": runtime.name, "ready": result.ready, "reason": result.message},
    )
    return node_pb2.RuntimeStatus(
        name=runtime.name,
        ready=result.ready,
        message=result.message,
        version=result.version,
        capabilities=[each.value for each in Capability if each in runtime.capabilities],
        memory_format=runtime.memory_format if result.ready else "",
    )
