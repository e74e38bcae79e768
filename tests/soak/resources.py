"""Measures what the cluster uses, as the kernel sees it, and finds what grows or is left."""

import os
import re
import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil

from prism_agent.data.workers import serving
from prism_agent.guest.supervisor.processes import find_supervisors
from tests.rigs.agent.process import AgentProcess
from tests.rigs.network import run
from tests.soak.testbed import Testbed

Sample = Mapping[str, float]
COST: Final = "CPU ms for an episode"
#: DuckDB empties its write-ahead log at this size. Only what is beyond it counts.
_INDEX_LOG_BYTES: Final = 16 * 2**20
#: The largest step with the default scale. Nodes can have it four times: in its sandbox, in two
#: replicas and in a branch.
_STEP_MIB: Final = 48
#: What a node without any work has in its data directory.
_PERMANENT: Final = re.compile(
    r"(image|tls|next)/.*|steps/key|store/(records\.db.*|tmp|unpacked(/[^/]+)?)"
    r"|store/chunks(/(tmp|blobs|\w+\.socket|pool|pool/..))?"
)


class Tolerance(NamedTuple):
    """How far a series may be above its reference: a share of that, plus an amount."""

    share: float
    amount: float
    #: The amount during the warm-up, whose faults load code, start threads and open connections.
    first_amount: float


#: The daemons n1 and w0 never restart. "All" includes the helper processes, but no sandboxes.
#: Workers count apart, because a node starts them on demand, and ends them after an idle minute.
TOLERANCES: Final = {
    "memory of n1, MiB": Tolerance(0.1, 0, 25),
    "memory of w0, MiB": Tolerance(0.1, 0, 25),
    "memory of all, MiB": Tolerance(0.1, 0, 400),
    "memory of workers, MiB": Tolerance(0, 280, 400),
    "descriptors of n1": Tolerance(0, 20, 30),
    "descriptors of w0": Tolerance(0, 20, 40),
    "descriptors of all": Tolerance(0, 50, 150),
    "descriptors of workers": Tolerance(0, 150, 150),
    "processes": Tolerance(0, 10, 20),
    "mounts": Tolerance(0.1, 100, 200),
    "loop devices": Tolerance(0, 4, 8),
    "cgroups": Tolerance(0, 4, 8),
    "inodes": Tolerance(0.2, 0, 500),
    "disks of nodes, MiB": Tolerance(0.2, 4 * _STEP_MIB, 50 + 4 * _STEP_MIB),
    "disks of control nodes, MiB": Tolerance(0.2, 8, 32),
    "objects in the store": Tolerance(0.2, 0, 300),
    "object store, MiB": Tolerance(0.2, 4 + _STEP_MIB, 8 + _STEP_MIB),
    # The calm period of a short run has so few episodes that one large step changes their mean.
    COST: Tolerance(0.25, 0, 800),
}
#: What a full run adds to these amounts.
_FULL_RUN_AMOUNTS: Final = {
    # The first very large step of an agent can come in any round, and enlarges its heap once.
    "memory of w0, MiB": 30,
    "memory of all, MiB": 120,
    # The number of gVisor's processes depends on the attacks that happen to run.
    "processes": 20,
}


def limits_of(
    reference: Sequence[Sample], is_first: bool, is_full: bool = False
) -> dict[str, float]:
    """Return the limit of each series: the 90th percentile of a calm period, and its tolerance."""
    limits = {}
    for name, tolerance in TOLERANCES.items():
        if values := sorted(it[name] for it in reference if name in it):
            amount = tolerance.first_amount if is_first else tolerance.amount
            if is_full:
                amount += _FULL_RUN_AMOUNTS.get(name, 0)
            limits[name] = values[(len(values) - 1) * 9 // 10] * (1 + tolerance.share) + amount
    return limits


def find_unmeasured(samples: Sequence[Sample], has_store: bool) -> list[str]:
    """Return the series that were always missing or 0, so that their check could not fail."""
    names = (it for it in TOLERANCES if has_store or "store" not in it)
    return [name for name in names if not any(it.get(name) for it in samples)]


def find_growth(samples: Sequence[Sample], limits: Sample) -> list[str]:
    """Describe each series whose median in a calm period is above its limit."""
    found = []
    for name, limit in limits.items():
        if not (values := [it[name] for it in samples if name in it]):
            found.append(f"{name}: not measured")
        elif (median := statistics.median(values)) > limit:
            found.append(f"{name}: has grown to {median:.0f}, and the limit is {limit:.0f}")
    return found


def _count_mounts() -> int:
    """Count the mounts in the namespaces of all processes, also those of sandboxes."""
    counts = {}
    for pid in psutil.pids():
        with suppress(OSError):
            if (namespace := os.readlink(f"/proc/{pid}/ns/mnt")) not in counts:
                counts[namespace] = Path(f"/proc/{pid}/mounts").read_bytes().count(b"\n")
    return sum(counts.values())


def _list_files(node: AgentProcess) -> list[str]:
    options = ("-ignore_readdir_race", "-xdev", "-mindepth", "2", "-printf", "%P\\n")
    return run("find", str(node.data_dir), *options).splitlines()


class Meter:
    """Reads /proc, /sys and the disks. Its methods block."""

    def __init__(self, testbed: Testbed) -> None:
        self._testbed = testbed
        self._cpu_s: dict[psutil.Process, float] = {}
        #: The directory with the cgroups of all nodes, in each hierarchy.
        self._cgroups = [
            Path(path)
            for path, names, _ in os.walk("/sys/fs/cgroup")
            if testbed.agents[0].node_id in names
        ]
        assert self._cgroups, "the nodes have no cgroups"

    def measure(self) -> dict[str, float]:
        """Return the series. "CPU s" is the time of all daemons since the last call."""
        testbed = self._testbed
        sample = self._measure_processes()
        for node in testbed.agents:
            sample.update({kind: len(names) for kind, names in self._kernel_objects(node).items()})
        disks = {it.data_dir: "nodes" for it in testbed.agents}
        for path, kind in (
            disks | {it.data: "control nodes" for it in testbed.cluster.nodes}
        ).items():
            with suppress(FileNotFoundError):  # the node is being replaced
                disk = os.statvfs(path)
                used_bytes = (disk.f_blocks - disk.f_bfree) * disk.f_frsize
                with suppress(FileNotFoundError):
                    used_bytes -= path.with_name("ballast").stat().st_size
                for log in path.glob("history-index/*.wal"):
                    used_bytes -= min(log.stat().st_size, _INDEX_LOG_BYTES)
                sample[f"disks of {kind}, MiB"] += max(0, used_bytes) / 2**20
                sample["inodes"] += disk.f_files - disk.f_ffree
        if testbed.store:
            sizes = testbed.store.sizes().values()
            sample["objects in the store"] = len(sizes)
            sample["object store, MiB"] = sum(sizes) / 2**20
        return dict(sample)

    def _measure_processes(self) -> Any:
        testbed = self._testbed
        before_s = self._cpu_s
        self._cpu_s = {}
        sample: Any = Counter({"processes": len(psutil.pids()), "mounts": _count_mounts()})
        sample["memory of workers, MiB"] = 0
        sample["descriptors of workers"] = 0
        names = {testbed.cluster.nodes[0].process.pid: "n1", testbed.agents[0].pid: "w0"}
        for daemon in (*testbed.cluster.nodes, *testbed.agents):
            for pid in daemon.host.processes():
                with suppress(psutil.Error, OSError):
                    process = psutil.Process(pid)
                    cpu_s = sum(process.cpu_times()[:2])
                    self._cpu_s[process] = cpu_s
                    sample["CPU s"] += cpu_s - before_s.get(process, 0)
                    status = Path(f"/proc/{pid}/status").read_text()
                    sizes_kib = re.findall(r"(?:RssAnon|RssShmem|VmSwap):\s+(\d+)", status)
                    group = "workers" if serving.__name__ in process.cmdline() else "all"
                    for name in {group, names.get(pid, group)}:
                        sample[f"memory of {name}, MiB"] += sum(map(int, sizes_kib)) / 1024
                        sample[f"descriptors of {name}"] += process.num_fds()
        return sample

    def _kernel_objects(self, node: AgentProcess) -> dict[str, list[str]]:
        loops = list[str]()
        cgroups = set[str]()
        for file in Path("/sys/block").glob("loop*"):
            with suppress(OSError):
                if f"{node.host.disk}/" in (path := (file / "loop/backing_file").read_text()):
                    loops.append(path.strip())
        for top in (it / self._testbed.ids[node.name] for it in self._cgroups):
            cgroups.update(os.path.relpath(path, top) for path, _, _ in os.walk(top))
        return {"loop devices": loops, "cgroups": sorted(cgroups - {"."})}

    def find_leftovers(self) -> list[str]:
        """Describe what nodes and the store have, although all work is deleted and has expired."""
        testbed = self._testbed
        found = dict[str, list[str]]()
        for node in testbed.agents:
            things = self._kernel_objects(node)
            # A node has prepared a disk and a cgroup for its next sandbox.
            things["loop devices"] = [it for it in things["loop devices"] if "/next/" not in it]
            if len(things["cgroups"]) == 1:
                del things["cgroups"]
            things["supervisors"] = [
                tag for _, tag in find_supervisors(f"{testbed.ids[node.name]}/")
            ]
            things["mounts"] = re.findall(
                rf" {node.host.disk}/(\S+)", Path("/proc/mounts").read_text()
            )
            things["files"] = [it for it in _list_files(node) if not _PERMANENT.fullmatch(it)]
            found |= {f"{kind} of {node.name}": names for kind, names in things.items()}
        found["objects in the store"] = [*testbed.store.sizes()] if testbed.store else []
        return [f"{len(it)} {kind}: {' '.join(it[:150])}" for kind, it in found.items() if it]
