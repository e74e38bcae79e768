"""A worker of one project. It runs each call in a thread, so a long call blocks no short one.

Its standard input is a socket. A packet has either the socket of a new call, or the key of an
object that the worker may forget. The worker ends as soon as the agent closes its end.
"""

import contextlib
import gc
import importlib
import math
import os
import resource
import signal
import socket
import threading
import traceback
from collections.abc import Iterator
from functools import partial
from typing import Final

from prism_agent.data.workers import channel
from prism_agent.data.workers.allowance import WORKER_MEMORY_BYTES, run_within
from prism_agent.data.workers.parent import make_workers

#: If CPU time is short, the agent gets three times as much as a worker.
_NICENESS: Final = 5
#: Trees have no cycles, and each full collection would visit all their directories.
_GC_THRESHOLDS: Final = 50_000, 20, 100
KEY_BYTES: Final = 8


def _serve(_modules: str) -> None:
    """Serve calls until the agent closes the socket."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_DATA, (WORKER_MEMORY_BYTES,) * 2)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # it needs the exit status of scans
    os.nice(_NICENESS)
    gc.freeze()
    gc.set_threshold(*_GC_THRESHOLDS)
    agent = socket.socket(fileno=0)
    while True:
        key, descriptors, _, _ = socket.recv_fds(agent, KEY_BYTES, 1)
        if not key:
            return
        if descriptors:
            threading.Thread(target=_answer, args=descriptors, daemon=True).start()
        else:
            channel.kept.pop(int.from_bytes(key), None)


def _answer(descriptor: int) -> None:
    with socket.socket(fileno=descriptor) as connection, contextlib.suppress(channel.ClosedError):
        channel.current.set(agent := channel.Channel(connection))
        try:
            work, arguments, cpu_s = agent.receive()[1]
            result = run_within(math.inf, cpu_s, partial(_run, agent, partial(work, *arguments)))
            agent.send(channel.RESULT, result)
        except Exception as error:  # noqa: BLE001 - raised in the agent
            traceback.clear_frames(error.__traceback__)  # frees memory, and closes generators
            error.add_note("".join(traceback.format_tb(error.__traceback__)))
            agent.send(channel.ERROR, error)


def _run(agent: channel.Channel, work: partial[object]) -> object:
    if not isinstance(result := work(), Iterator):
        return result
    for part in result:
        agent.ask(channel.PART, part)
    return None


if __name__ == "__main__":
    make_workers(_serve, lambda modules: [*map(importlib.import_module, modules.split())])
