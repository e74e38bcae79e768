"""What the runtimes that save memory have in common: their errors, and the node's processor."""

import errno
import hashlib
from pathlib import Path
from typing import Final

from prism_agent.data.disks.saved_machine import SavedMachine
from prism_agent.errors import StartError
from prism_agent.runtime.base import SandboxDisks
from prism_daemon_base.capabilities import can_resume

#: A marker file in the sandbox's directory, which exists while a save is in progress.
UNFINISHED: Final = "unfinished-save"
#: Time for the commands of a guest to read the input that waits on the node, before a save fails.
INPUT_WAIT_S: Final = 5.0
#: The `GuestMemory.obstacle` of a guest whose files can change while it is saved.
USES_NODE_FILES: Final = "it uses directories of its node (a volume, or the image `host`)"


def describe_processor() -> str:
    """Return a digest of the processor's model and features, on which saved programs rely."""
    first_cpu = Path("/proc/cpuinfo").read_text("ascii", "replace").partition("\n\n")[0]
    keys = ("vendor_id", "cpu family", "model\t", "flags", "Features", "CPU part")
    facts = "".join(line for line in first_cpu.splitlines() if line.startswith(keys))
    return hashlib.sha256(facts.encode()).hexdigest()[:12]


def check_resumable(saved: SavedMachine, disks: SandboxDisks, memory_format: str) -> None:
    """Raise a StartError unless this start may resume a saved guest, and the runtime can."""
    if not disks.may_resume:
        raise StartError("it is saved with its memory: start it first")
    if not can_resume(memory_format, saved.machine):
        raise cannot_resume(f"it needs {saved.machine}, and this node has {memory_format}")


def cannot_resume(why: str) -> StartError:
    """Return the error for a saved guest that does not fit its sandbox or its node."""
    return StartError(
        f"the saved machine cannot resume, because {why}. With --without-memory, a copy gets only "
        "the files, and has no such demands"
    )


def input_waits() -> BlockingIOError:
    """Return the error for a save that would lose stdin."""
    return BlockingIOError(
        errno.EINPROGRESS,
        "a command has not read all its input, and the saved machine would lack a part of it: "
        "try again when the command has read it, or has ended",
    )
