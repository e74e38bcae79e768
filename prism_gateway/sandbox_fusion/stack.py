"""Gives a program under gVisor as much stack as its `ulimit -s` allows.

gVisor maps at most 128 MiB at the start of a program, and a stack never grows. But it leaves the
addresses below free, so a preloaded library can map the rest.
"""

from typing import Final

from prism_client.aio.operations import commands, sandboxes
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.watching import wait_for_start
from prism_contract.limits import MIB

#: The largest stack that gVisor maps.
_GVISOR_BYTES_MAX: Final = 128 * MIB
#: The path of the library in the sandbox.
LIBRARY: Final = "/tmp/run_code.so"  # noqa: S108
#: The sandbox compiles this, so that it fits the image's C library and the node's architecture.
_SOURCE: Final = r"""
#include <stdio.h>
#include <sys/mman.h>
#include <sys/resource.h>

/* A stack overflow must not reach the next mapping. */
#define GUARD_BYTES (1 << 20)

__attribute__((constructor)) static void extend_stack(void)
{
    struct rlimit limit;
    unsigned long start = 0, end = 0, lowest = 0, inside = (unsigned long)&limit;
    FILE *maps = fopen("/proc/self/maps", "r");
    if (!maps)
        return;
    while (fscanf(maps, "%lx-%lx%*[^\n]", &start, &end) == 2 && end <= inside)
        lowest = end + GUARD_BYTES;
    fclose(maps);
    if (getrlimit(RLIMIT_STACK, &limit) != 0 || limit.rlim_cur > end)
        return;
    if (lowest < end - limit.rlim_cur)
        lowest = end - limit.rlim_cur;
    if (lowest < start)
        mmap((void *)lowest, start - lowest, PROT_READ | PROT_WRITE,
             MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED | MAP_NORESERVE, -1, 0);
}
"""


async def is_smaller(sandbox: SandboxRef, limit_bytes: int) -> bool:
    """Return whether the programs of a sandbox get less stack than their limit."""
    if limit_bytes <= _GVISOR_BYTES_MAX:
        return False
    # The node runs commands before it has reported the start, and with it the runtime.
    record = await wait_for_start(sandbox.connection, await sandboxes.get(sandbox))
    return record.runtime == "gvisor"


async def build_library(sandbox: SandboxRef) -> bool:
    """Create `LIBRARY`. Return False if the image cannot compile C."""
    command = f"cc -shared -fPIC -x c - -o {LIBRARY}"
    return (await commands.run(sandbox, command, input=_SOURCE, helper=True)).exit_code == 0
