"""The isolation levels of the runtimes, and their memory overhead.

A project demands an isolation, because the need depends on whose code it is, and not on the node.
The leader writes it into each spec without a runtime, and the state machine refuses weaker ones.
"""

from typing import Final

from prism_contract.limits import MIB

#: The isolation levels that a project can require, weakest first. All but the first are runtimes.
ANY_ISOLATION: Final = "any"
ISOLATIONS: Final = (ANY_ISOLATION, "gvisor", "vm")
#: Memory that QEMU, its file servers and the bridge may use with KVM, in addition to the guest's.
MACHINE_OVERHEAD_BYTES: Final = 96 * MIB


def is_isolated(runtime: str, isolation: str) -> bool:
    """Return whether a runtime meets an isolation level. An empty level requires nothing.

    A later release may add levels. An unknown level is met only by the runtime of the same name.
    """
    if not isolation or runtime == isolation:
        return True
    return isolation in ISOLATIONS[1:] and runtime in ISOLATIONS[ISOLATIONS.index(isolation) :]


def overhead_bytes(runtime: str, is_privileged: bool) -> int:
    """Return the memory that a node reserves for a sandbox in addition to its own reservation."""
    return MACHINE_OVERHEAD_BYTES if runtime == "vm" or is_privileged else 0
