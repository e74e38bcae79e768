"""Starts the worker of the index: python -m prism_control.archive.main DIRECTORY."""

import contextlib
import fcntl
import os
import sys
from pathlib import Path

from prism_daemon_base.confinement import calls
from prism_daemon_base.confinement.rights import Capability, Rights, confine


def rights(directory: Path) -> Rights:
    """Return the rights of the worker whose index is in a directory."""
    return Rights(
        (*calls.READING, *calls.WRITING, *calls.THREADS, *calls.WAITING),
        readable=(),
        writable=[str(directory)],
        # DuckDB looks for its files with `access`, for which they have another owner.
        capabilities=[Capability.DAC_READ_SEARCH],
    )


def main(directory: Path) -> None:
    """Confine this process, and serve the index."""
    # Raft has priority over queries, for CPU time and for memory.
    os.nice(max(0, -os.nice(0)))
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")
    with directory.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # the worker of a killed control node may still run
        directory.mkdir(mode=0o700, exist_ok=True)
        confine(rights(directory))
        from prism_control.archive import worker  # the import of DuckDB starts threads

        worker.run(directory)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
