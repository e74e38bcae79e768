"""Forks a worker for each task: python -m prism_agent.data.images.worker.main.

Starting a new Python would take 0.1 s per layer. So this process imports everything that workers
need, and forks. It reads no user data. It exits with the agent, or after an idle timeout.

Its standard input is a socket. Each packet has the name of a task and four descriptors: the input,
the output, a file for errors, and a socket to which the worker sends a descriptor of its process.
The output is JSON, or the data that a task yields. At the end, the file has `SUCCESS`, or why the
task has failed, as JSON.

A second instance forks the workers of `data/workers`. Its packets have names of modules in place of
a task, and neither an output nor a file for errors. The worker calls `serve` of the first module.
"""

import gc
import importlib
import json
import os
import signal
import socket
import sys
from collections.abc import Iterator
from typing import Final

from prism_agent.data.images.worker import layers, tasks
from prism_agent.data.images.worker.protocol import SUCCESS, UnreadableError
from prism_agent.linux.missing_calls import add_missing_calls
from prism_agent.linux.project_processes import raise_oom_score
from prism_agent.linux.seccomp import confine
from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import MIB

#: The headers of an archive take up to 130 MiB, and Python some 60 MiB.
MEMORY_BYTES: Final = 400 * MIB
#: The most expensive valid requests take less than a second.
CPU_S: Final = 10
#: To decompress an archive of 10 GiB takes two minutes.
STREAM_CPU_S: Final = 3600
#: For the tasks that read a layer: its list of files, and a window of zstd of up to 128 MiB.
LAYER_MEMORY_BYTES: Final = 1024 * MIB
_IDLE_TIMEOUT_S: Final = 60.0
_NAME_BYTES_MAX: Final = 4096


def main() -> None:
    """Make workers."""
    add_missing_calls()
    raise_oom_score()
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))
    os.chdir("/")
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    agent = socket.socket(fileno=os.dup(0))
    agent.settimeout(_IDLE_TIMEOUT_S)
    while True:
        try:
            name, descriptors, _, _ = socket.recv_fds(agent, _NAME_BYTES_MAX, 4)
        except TimeoutError:
            return
        if not name:
            return
        modules = [importlib.import_module(it) for it in name.decode().split() if "." in it]
        if not os.fork():
            try:
                agent.close()
                _set_up_descriptors(descriptors)
                if modules:
                    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # it needs the status of scans
                    modules[0].serve()
                else:
                    sys.stderr.write(_run(name.decode()))
                    sys.stderr.flush()
            except BaseException:  # noqa: BLE001 - the agent logs it
                sys.excepthook(*sys.exc_info())
            finally:
                os._exit(0)
        for each in descriptors:
            os.close(each)


def _set_up_descriptors(descriptors: list[int]) -> None:
    """Send this worker's pidfd to the agent, and keep only the three standard descriptors."""
    with socket.socket(fileno=descriptors.pop()) as answer:
        socket.send_fds(answer, [b"\0"], [os.pidfd_open(os.getpid())])
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))


def _run(name: str) -> str:
    """Run one task, and return the text for the file of errors."""
    work, memory_bytes, cpu_s = getattr(layers, name, None), LAYER_MEMORY_BYTES, STREAM_CPU_S
    if work is None:
        work, memory_bytes, cpu_s = getattr(tasks, name), MEMORY_BYTES, CPU_S
    gc.disable()  # there are no cycles, and the collector would rescan all files of a layer
    confine(memory_bytes, cpu_s)
    try:
        with open(0, "rb") as file, open(1, "wb") as output:
            result = work(file)
            if not isinstance(result, Iterator):
                result = iter((json.dumps(result).encode(),))
            for data in result:
                output.write(data)
    except InvalidArgumentError as error:
        problem = {"message": error.message, "field": error.field, "reason": error.reason}
    except UnreadableError as error:
        problem = {"message": str(error)}
    except MemoryError:
        problem = {"message": f"it needs more than {memory_bytes >> 20} MiB of memory"}
    else:
        return SUCCESS
    return json.dumps(problem)


if __name__ == "__main__":
    main()
