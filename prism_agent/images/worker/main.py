"""The process of the worker: python -m prism_agent.images.worker.main TASK.

Its standard input is a file. It writes the result to its standard output: as JSON, or as the
data that a task yields. If the task fails, it writes why to the standard error, as JSON.
"""

import json
import sys
from collections.abc import Iterator
from typing import Final

from prism_agent.images.worker import tasks
from prism_agent.linux.seccomp import confine
from prism_common.errors import InvalidArgumentError
from prism_common.limits import MIB

#: A task takes up to 130 MiB, for the dictionary of an xz file, and Python some 60 MiB.
MEMORY_BYTES: Final = 400 * MIB
#: The hardest valid requests take less than a second.
CPU_S: Final = 10
#: To decompress an archive of 10 GiB takes two minutes.
STREAM_CPU_S: Final = 3600


def main() -> int:
    """Run one task, and return the exit status."""
    name = sys.argv[1]
    work = getattr(tasks, name)
    confine(MEMORY_BYTES, STREAM_CPU_S if name == tasks.decompress.__name__ else CPU_S)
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
    except tasks.UnreadableError as error:
        problem = {"message": str(error)}
    except MemoryError:
        problem = {"message": f"it needs more than {MEMORY_BYTES >> 20} MiB of memory"}
    else:
        return 0
    sys.stderr.write(json.dumps(problem))
    return 1


if __name__ == "__main__":
    sys.exit(main())
