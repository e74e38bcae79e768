"""Execs without a sandbox."""

from pathlib import Path

from prism_agent.guest.supervisor.output_store import RingStore
from prism_agent.sandboxes.execs.exec import Exec, ExecRecord, ExecUsage


def limited_exec(directory: Path) -> Exec:
    """Return an exec with a timeout of 10 s, and 9 s of CPU time."""
    record = ExecRecord(
        exec_id="ex",
        number=1,
        request_id="",
        digest="",
        argv=[],
        start_time_s=0,
        oom_kills=0,
        stdin=False,
        timeout_s=10,
        cpu_time_ns=9 * 10**9,
        usage=ExecUsage(0, 0, 0, 0, False),
    )
    return Exec(RingStore(directory), record)
