"""A worker of one project. It runs each call in a thread, so a long call blocks no short one.

Its standard input is a socket. A packet has either the socket of a new call, or the key of a
runner that the worker may forget. The worker ends as soon as the agent closes its end.
The other two standard descriptors are the `kill_pipe` of `confine`.
"""

import contextlib
import gc
import importlib
import math
import os
import resource
import signal
import socket
import sys
import threading
import traceback
from functools import partial
from typing import Final, cast

from prism_agent.data.workers import channel, jobs
from prism_agent.data.workers.allowance import WORKER_MEMORY_BYTES, run_within
from prism_agent.data.workers.failures import Failure
from prism_agent.data.workers.grants import Caller
from prism_agent.data.workers.parent import make_workers
from prism_agent.paths import SUPERVISOR
from prism_daemon_base.confinement import calls
from prism_daemon_base.confinement.rights import Capability, Rights, confine

#: If CPU time is short, the agent gets three times as much as a worker.
_NICENESS: Final = 5
#: Trees have no cycles, and each full collection would visit all their directories.
_GC_THRESHOLDS: Final = 50_000, 20, 100
#: After each system call, a small job waits this long for the GIL of a large one. With Python's
#: default of 5 ms, a step of a few hundred calls would take seconds.
_SWITCH_INTERVAL_S: Final = 0.0003
#: Size of a runner's key in the message with which the agent drops that runner.
KEY_BYTES: Final = 8
#: The request of `ioctl` for the blocks of a file.
_FS_IOC_FIEMAP: Final = 0xC020_660B
#: A worker reads and writes the files of all users, with the attributes of overlayfs. So it keeps
#: capabilities. Before you allow another call, check what it can do with CAP_SYS_ADMIN.
RIGHTS: Final = Rights(
    (
        *calls.READING,
        *calls.WRITING,
        *calls.SOCKETS,
        *calls.WAITING,
        *calls.PROCESSES,
        *calls.named("""
            fchmodat fchownat fgetxattr flistxattr fremovexattr fsetxattr getxattr lgetxattr link
            linkat listxattr llistxattr lremovexattr lsetxattr memfd_create mknodat openat2
            removexattr setxattr syncfs utimensat
        """),
        *calls.named("arch_prctl close_range execve set_tid_address"),  # for the scanner in C
        *calls.when("ioctl", 1, _FS_IOC_FIEMAP),
    ),
    readable=[
        str(SUPERVISOR.parent),
        "/proc/self/fd",
        "/proc/self/status",
        "/proc/self/uid_map",
        "/proc/sys/kernel/random/boot_id",
        "/sys/dev/block",
        "/sys/devices/virtual/block",
    ],
    gets_directories=True,
    capabilities=[
        Capability.CHOWN,
        Capability.DAC_OVERRIDE,
        Capability.FOWNER,
        Capability.FSETID,
        Capability.SETFCAP,
        Capability.SYS_ADMIN,
    ],
    ends_children=True,
)


def _serve(_modules: str) -> None:
    """Serve calls until the agent closes the socket."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_DATA, (WORKER_MEMORY_BYTES,) * 2)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # it needs the exit status of scans
    os.nice(_NICENESS)
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    gc.freeze()
    gc.set_threshold(*_GC_THRESHOLDS)
    confine(RIGHTS, kill_pipe=(1, 2))
    # Do not use the machine's /dev/null here: a worker could change its owner and mode.
    unused, _ = os.pipe()
    os.dup2(unused, 1)
    os.dup2(unused, 2)
    agent = socket.socket(fileno=0)
    while True:
        key, descriptors, _, _ = socket.recv_fds(agent, KEY_BYTES, 1)
        if not key:
            return
        if descriptors:
            threading.Thread(target=_answer, args=descriptors, daemon=True).start()
        else:
            jobs.kept_runners.pop(int.from_bytes(key), None)


def _answer(descriptor: int) -> None:
    with socket.socket(fileno=descriptor) as connection, contextlib.suppress(channel.ClosedError):
        link = channel.ToAgent(connection)
        agent = jobs.Agent(link)
        jobs.current_agent.set(agent)
        try:
            start = cast("channel.Start", link.receive()[0])
            check = Caller.stub().check if start.is_stoppable else None
            link.send(run_within(math.inf, start.cpu_s, partial(_run, agent, start), check))
        except Exception as error:  # noqa: BLE001 - raised in the agent
            traceback.clear_frames(error.__traceback__)  # frees memory, and closes generators
            failure = Failure.of(error)
            failure.is_of_agent = error is agent.last_error
            link.send(failure)
        finally:
            agent.last_error = None  # a cycle would keep the job's memory


def _run(agent: jobs.Agent, start: channel.Start) -> channel.Result:
    importlib.import_module(start.job.partition(":")[0])
    job = jobs.JOBS[start.job]
    result = job.function(*job.decode_arguments(start.arguments))
    if not job.is_stream:
        return channel.Result(jobs.encode(result))
    for part in result:
        agent.ask(channel.Part(jobs.encode(part)))
    return channel.Result()


if __name__ == "__main__":
    make_workers(_serve, lambda modules: [*map(importlib.import_module, modules.split())])
