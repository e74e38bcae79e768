"""Forks a worker for each task: python -m prism_agent.data.images.worker.main.

A worker has three descriptors: the input, the output, and a file for errors.
The output is JSON, or the data that a task yields. At the end, the file has `SUCCESS`, or why the
task has failed, as JSON.
"""

import gc
import json
import os
import resource
from collections.abc import Iterator
from typing import Final

from prism_agent.data.images.worker import layers, tasks
from prism_agent.data.images.worker.protocol import SUCCESS, UnreadableError
from prism_agent.data.workers.parent import make_workers
from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import MIB
from prism_daemon_base.confinement import calls
from prism_daemon_base.confinement.rights import Rights, confine

#: The headers of an archive take up to 130 MiB, and Python some 60 MiB.
MEMORY_BYTES: Final = 400 * MIB
#: The most expensive valid requests take less than a second.
CPU_S: Final = 10
#: To decompress an archive of 10 GiB takes two minutes.
STREAM_CPU_S: Final = 3600
#: For the tasks that read a layer: its list of files, and a window of zstd of up to 128 MiB.
LAYER_MEMORY_BYTES: Final = 1024 * MIB
#: A worker can write this much to a file: enough for an error.
_FILE_BYTES_MAX: Final = 64 * 1024
#: A message can quote the input. The agent reads 4 KiB of JSON, up to 12 bytes for a character.
_MESSAGE_CHARACTERS_MAX: Final = 320
#: It can open no file and no connection.
RIGHTS: Final = Rights(calls.STATUS)


def restrict(memory_bytes: int, cpu_s: int) -> None:
    """Confine this process. Past the first limit it gets a MemoryError, past the second SIGKILL."""
    resource.setrlimit(resource.RLIMIT_CPU, (cpu_s, cpu_s))
    resource.setrlimit(resource.RLIMIT_AS, (memory_bytes, memory_bytes))
    resource.setrlimit(resource.RLIMIT_FSIZE, (_FILE_BYTES_MAX, _FILE_BYTES_MAX))
    confine(RIGHTS)


def main() -> None:
    """Make workers."""
    make_workers(lambda name: os.write(2, _run(name).encode()))


def _run(name: str) -> str:
    """Run one task, and return the text for the file of errors."""
    work = getattr(layers, name, None)
    memory_bytes = LAYER_MEMORY_BYTES
    cpu_s = STREAM_CPU_S
    if work is None:
        work = getattr(tasks, name)
        memory_bytes = MEMORY_BYTES
        cpu_s = CPU_S
    gc.disable()  # there are no cycles, and the collector would rescan all files of a layer
    restrict(memory_bytes, cpu_s)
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
    problem["message"] = problem["message"][:_MESSAGE_CHARACTERS_MAX]
    return json.dumps(problem)


if __name__ == "__main__":
    main()
