"""The process of the worker: python -m prism_agent.images.worker.main TASK.

Its standard input is a file or a pipe. It writes the result to its standard output: as JSON, or as
the data that a task yields. If the task fails, it writes why to the standard error, as JSON.
"""

import gc
import importlib
import json
import sys
from collections.abc import Iterator
from typing import Final

from prism_agent.images.worker.protocol import UnreadableError
from prism_agent.linux.seccomp import confine
from prism_common.errors import InvalidArgumentError
from prism_common.limits import MIB

#: The headers of an archive take up to 130 MiB, and Python some 60 MiB.
MEMORY_BYTES: Final = 400 * MIB
#: The hardest valid requests take less than a second.
CPU_S: Final = 10
#: To decompress an archive of 10 GiB takes two minutes.
STREAM_CPU_S: Final = 3600
#: For the tasks that read a layer: its list of files, and a window of zstd of up to 128 MiB.
LAYER_MEMORY_BYTES: Final = 1024 * MIB
_LAYER_TASKS: Final = ("decompress", "index_layer", "list_layer")


def main() -> int:
    """Run one task, and return the exit status."""
    name = sys.argv[1]
    module, memory_bytes, cpu_s = "tasks", MEMORY_BYTES, CPU_S
    if name in _LAYER_TASKS:
        module, memory_bytes, cpu_s = "layers", LAYER_MEMORY_BYTES, STREAM_CPU_S
    work = getattr(importlib.import_module(f"{__package__}.{module}"), name)
    gc.disable()  # nothing has cycles, and it would look at all files of a layer again and again
    confine(memory_bytes, cpu_s)
    try:
        with sys.stdin.buffer as file:
            result = work(file)
            if not isinstance(result, Iterator):
                result = iter((json.dumps(result).encode(),))
            for data in result:
                sys.stdout.buffer.write(data)
            sys.stdout.flush()
    except InvalidArgumentError as error:
        problem = {"message": error.message, "field": error.field, "reason": error.reason}
    except UnreadableError as error:
        problem = {"message": str(error)}
    except MemoryError:
        problem = {"message": f"it needs more than {memory_bytes >> 20} MiB of memory"}
    else:
        return 0
    sys.stderr.write(json.dumps(problem))
    return 1


if __name__ == "__main__":
    sys.exit(main())
