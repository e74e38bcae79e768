"""The file of a saved machine, as a guest or another node may have written it."""

import contextlib
import os
import tempfile
from pathlib import Path

from prism_agent import limits
from prism_agent.data.disks.disk import GUEST_HEADER, GUEST_MAGIC, is_guest_disk
from prism_agent.data.disks.saved_machine import find_saved, forget_memory
from prism_agent.guest.supervisor.protocol import RING_HEADER_BYTES
from prism_agent.runtime.gvisor import obstacles
from prism_agent.runtime.gvisor.image import read_layout
from prism_agent.runtime.saved_execs import read_execs
from prism_contract.limits import MIB


def run(data: bytes) -> None:
    text, _, rest = data.partition(b"\n")
    listing = rest.decode(errors="replace")
    with contextlib.suppress(OSError):
        obstacles.check_sockets(listing)
    assert len(str(obstacles.explain_failure(text.decode(errors="replace"), listing))) < 8192
    with tempfile.TemporaryDirectory() as name:
        disk = Path(name, "disk")
        execs = Path(name, "execs")
        with disk.open("w+b", buffering=0) as file:
            file.write((GUEST_MAGIC + text)[: len(GUEST_HEADER)])
            os.pwrite(file.fileno(), rest + b"\0", MIB)
            if saved := find_saved(disk):
                with contextlib.suppress(OSError):
                    assert sum(read_layout(disk, saved).sizes) <= saved.memory_bytes
                with contextlib.suppress(OSError):
                    for _ in read_execs(
                        execs, file.fileno(), saved.execs_offset, saved.execs_bytes
                    ):
                        pass
        assert all(
            it.stat().st_size <= RING_HEADER_BYTES + limits.RING_BYTES for it in execs.glob("*")
        )
        forget_memory(disk)
        assert is_guest_disk(disk)
        assert find_saved(disk) is None
        assert disk.stat().st_size <= MIB + len(rest) + 1
