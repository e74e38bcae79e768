"""Forks parsers: python -m prism_agent.network.parsers.main.

The first descriptor of a parser leads to the agent, and the second one to the sandbox.
"""

import gc
import resource
import socket
from typing import Final

from prism_agent.data.workers.parent import make_workers
from prism_agent.network.parsers import dns_queries, marks
from prism_contract.limits import MIB
from prism_daemon_base.confinement import calls
from prism_daemon_base.confinement.rights import Rights, confine

#: Python takes some 30 MiB, and a mark a few more.
_MEMORY_BYTES: Final = 256 * MIB
#: A parser can only use its two sockets.
RIGHTS: Final = Rights((*calls.SOCKETS, *calls.WAITING))


def _run(task: str) -> None:
    serve = {"dns": dns_queries.serve, "mark": marks.serve}[task]
    with socket.socket(fileno=0) as agent, socket.socket(fileno=1) as sandbox:
        resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_BYTES, _MEMORY_BYTES))
        confine(RIGHTS)
        serve(agent, sandbox)


if __name__ == "__main__":
    dns_queries.import_modules()
    gc.freeze()  # so parsers share more memory with this process
    # It stays, because a lookup should not wait for the start of Python.
    make_workers(_run, idle_timeout_s=None)
