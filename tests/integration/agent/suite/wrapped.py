"""A runtime as a contributor would add it: it wraps `namespaces`, and hides what that is made of.

Its guests have the members of `Guest` and no others. So if it passes the suite, the agent uses
nothing else, and does not depend on the name of a runtime.
"""

import importlib
from typing import Any, cast

from prism.sandbox.v1 import sandbox_pb2

from prism_agent import main
from prism_agent.linux.devices.cdi import Edits
from prism_agent.runtime.base import SandboxDisks
from prism_agent.runtime.guest import Guest
from prism_agent.runtime.namespaces.runtime import NamespaceRuntime
from prism_agent.runtime.registry import RUNTIMES
from prism_agent.runtime.wrapper import RuntimeWrapper
from prism_agent.storage.record import Record
from prism_daemon_base.capabilities import Capability

#: For `AgentProcess.program`.
PROGRAM = f"from {__name__} import run_agent; run_agent()"


class WrappedRuntime(RuntimeWrapper):
    name = "wrapped"
    capabilities = NamespaceRuntime.capabilities - {Capability.DEVICES}

    async def start(
        self, record: Record, spec: sandbox_pb2.SandboxSpec, disks: SandboxDisks, devices: Edits
    ) -> Guest:
        return _hide(await super().start(record, spec, disks, devices))

    async def adopt(self, record: Record) -> Guest | None:
        guest = await super().adopt(record)
        return None if guest is None else _hide(guest)


def _hide(guest: Guest) -> Guest:
    class OnlyTheInterface:
        def __getattr__(self, name: str) -> Any:
            assert hasattr(Guest, name), f"Guest has no member {name}"
            return getattr(guest, name)

    return cast("Guest", OnlyTheInterface())


def run_agent() -> None:
    """Run prism-agent with this runtime."""
    # The line that a contributor adds to prism_agent/runtime/registry.py.
    RUNTIMES[WrappedRuntime] = lambda parts: WrappedRuntime(parts.runtimes["namespaces"])
    importlib.reload(main).main()  # --runtime lists the runtimes when the module is loaded
