"""/proc and /sys of a sandbox tell nothing about the use of its node, or about other sandboxes.

The lists name all that programs can read there. Add a file only if it keeps this promise.
"""

import json
import re
from typing import Final

from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import (
    SHARED_LOOP,
    agent_of_each_runtime,
    control_plane,
    delete_sandboxes,
    sandbox,
)
from tests.rigs.fakes.control_plane import FakeControlPlane

__all__ = ["control_plane", "delete_sandboxes", "sandbox"]
pytestmark = SHARED_LOOP
agent = agent_of_each_runtime

#: They describe the sandbox, or the version and the settings of the kernel.
_OWN: Final = {
    "cgroups", "cpuinfo", "filesystems", "loadavg", "meminfo", "stat", "sys", "uptime", "version",
}  # fmt: skip
IN_PROC: Final = {
    "namespaces": _OWN | {"swaps", "sysvipc", "vmstat"},
    "gvisor": _OWN | {"cmdline", "devices", "sentry-meminfo"},  # of the sandbox's own kernel
}
IN_SYS: Final = re.compile(
    r"/sys/devices/system/cpu/(kernel_max|online|possible|present|cpu\d+/(cache|topology)/.*)"
    r"|/sys/devices/system/node/(online|possible|node\d+/(cpulist|cpumap|distance))"
    r"|/sys/kernel/mm/transparent_hugepage/(enabled|hpage_pmd_size)"
    r"|/sys/fs/cgroup/([a-z_,]+/)?[^/]+"  # its own cgroups, which have none below
)
#: They tell which cgroup uses each page of the machine, and how.
PAGES: Final = ("kpagecgroup", "kpagecount", "kpageflags", "kcore")
#: Counters of the whole machine, each with the columns that count.
COUNTERS: Final = {
    "vmstat": slice(1, 2),
    "swaps": slice(2, 4),
    "sys/fs/aio-nr": slice(1),
    "sys/fs/dentry-state": slice(2),
    "sys/fs/file-nr": slice(1),
    "sys/fs/inode-nr": slice(2),
    "sys/fs/inode-state": slice(2),
    "sys/fs/quota/lookups": slice(1),
    "sys/kernel/pty/nr": slice(1),
}
#: Prints the beginning of each file that can be read and is not empty, except those of processes.
_READ: Final = """
import json, os
found = {}
for top in ('/proc', '/sys'):
    for directory, below, names in os.walk(top):
        below[:] = [each for each in below if directory != '/proc' or not each.isdigit()]
        for path in (f'{directory}/{name}' for name in names):
            try:
                file = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
                try: content = os.read(file, 1024)
                finally: os.close(file)
            except OSError: continue
            if content: found[path] = content.decode(errors='replace')
print(json.dumps(found))
"""


async def test_root_can_read_only_known_files(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str, runtime: str
) -> None:
    other = f"{sandbox}-neighbour"
    await control_plane.create(other)
    result = await agent.python(sandbox, _READ, user="root")
    found: dict[str, str] = json.loads(result.stdout)
    assert not [name for name in PAGES if f"/proc/{name}" in found]
    in_proc = {path.split("/")[2] for path in found if path.startswith("/proc/")}
    assert in_proc - IN_PROC[runtime] == set()
    assert {"meminfo", "sys"} <= in_proc
    assert [path for path in found if path.startswith("/sys/") and not IN_SYS.fullmatch(path)] == []
    assert other not in result.stdout.decode()
    for name, columns in COUNTERS.items():
        lines = found.get(f"/proc/{name}", "").splitlines()
        numbers = {each for line in lines for each in line.split()[columns] if each.isdigit()}
        assert numbers <= {"0"}, name
    assert {line.split()[2] for line in found.get("/proc/cgroups", "").splitlines()[1:]} <= {"1"}


async def test_programs_that_read_these_files_work(
    agent: AgentProcess, sandbox: str, runtime: str
) -> None:
    script = "set -e; ps aux; free; top -bn1; df; uptime; script -qec 'ps -o tty= $$' /dev/null"
    # gVisor has no /proc/vmstat.
    result = await agent.run(
        sandbox, ["sh", "-c", script if runtime == "gvisor" else f"{script}; vmstat"]
    )
    assert result.code == 0
    assert result.stderr == b""
    assert runtime == "gvisor" or b"pts/0" in result.stdout
