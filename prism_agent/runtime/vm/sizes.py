"""The size of a VM: its memory and processors, and the limits of its cgroup on the node."""

import errno
import logging
import math
import os
from typing import Final

import msgspec
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.saved_machine import SavedMachine
from prism_agent.errors import StartError
from prism_agent.linux.cgroups import CgroupLimits, Cgroups
from prism_agent.runtime.limits import limits_with_defaults
from prism_agent.runtime.runtime_state import RuntimeState
from prism_agent.runtime.saved_guests import cannot_resume
from prism_agent.runtime.vm import qemu
from prism_agent.storage.record import Record
from prism_contract.limits import MIB

logger = logging.getLogger(__name__)

#: Debian's kernel takes about 50 MiB, and needs more while it is unpacked.
_MEMORY_BYTES_MIN: Final = 128 * MIB
#: Threads of QEMU, the file servers and the bridge. Each virtual processor adds one more.
_THREADS: Final = 192
#: Maximum processors that the machine type q35 supports without further devices.
_PROCESSORS_MAX: Final = 255


def check_memory(limits: sandbox_pb2.Limits) -> None:
    """Raise a StartError if the memory limit is too small to boot a VM."""
    if limits.memory_bytes < _MEMORY_BYTES_MIN:
        raise StartError(
            f"limits.memory_bytes: vm needs {_MEMORY_BYTES_MIN // MIB} MiB or more, because the "
            "sandbox's own kernel uses part of it"
        )


def check_saved(saved: SavedMachine, limits: sandbox_pb2.Limits, *, is_copy: bool) -> None:
    """Raise a StartError if a saved VM's memory exceeds the limit, or a copy's is below it."""
    wanted_bytes = limits.memory_bytes // MIB * MIB
    if saved.memory_bytes > wanted_bytes or (is_copy and saved.memory_bytes < wanted_bytes):
        raise cannot_resume(f"its memory limit must be {saved.memory_bytes // MIB} MiB")


def processors(limits: sandbox_pb2.Limits) -> int:
    """Return the number of processors with which a VM boots."""
    wanted = math.ceil(limits.cpu_millicores / 1000)
    return min(wanted, len(os.sched_getaffinity(0)), _PROCESSORS_MAX)


def shape(limits: sandbox_pb2.Limits, saved: SavedMachine | None = None) -> str:
    """Return the limits other than memory that are fixed while a VM runs, as a text.

    A VM that resumes from `saved` keeps its processors, but gets the other limits.
    """
    count = saved.processors if saved else processors(limits)
    return f"{count} {limits.processes_max} {limits.open_files_max}"


def cgroup_limits(hardware: qemu.Hardware, millicores: int) -> CgroupLimits:
    """Return the cgroup limits for a VM, including the overhead of QEMU and its helpers."""
    memory_bytes = hardware.memory_bytes + qemu.OVERHEAD_BYTES[hardware.accelerator]
    return CgroupLimits(memory_bytes, _THREADS + hardware.processors, millicores)


def set_save_limits(cgroups: Cgroups, accelerator: str, record: Record, during_save: bool) -> None:
    """Raise the cgroup's limits for a save, or lower them afterwards.

    During a save, each page can exist twice, and the save gets an additional core.
    """
    limits = limits_with_defaults(sandbox_pb2.SandboxSpec.FromString(record.wanted.spec))
    runtime_state = RuntimeState(record)
    machine = msgspec.json.decode(runtime_state.machine, type=SavedMachine)
    if during_save and machine.memory_bytes > limits.memory_bytes:
        # The saved VM could not be resumed, and the quota would count too little.
        raise OSError(errno.EINVAL, "its memory limit was lowered: raise it, or restart it")
    memory_bytes = runtime_state.memory_bytes
    millicores = limits.cpu_millicores
    if during_save:
        memory_bytes *= 2
        millicores += 1000
    hardware = qemu.Hardware(accelerator, memory_bytes, machine.processors)
    try:
        cgroups.set_limits(runtime_state.cgroup, cgroup_limits(hardware, millicores))
    except OSError as error:
        if during_save:
            raise
        logger.warning("cannot lower the limits after a save", extra={"error": str(error)})
