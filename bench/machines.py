"""The workloads for virtual machines that are saved with their memory, beside plain QEMU.

    make bench ONLY="vm-resume vm-fork vm-idle"

They use emulation, unless PRISM_TEST_VM=kvm is set.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shutil
import socket
import statistics
import subprocess
import tarfile
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import psutil

from bench.clusters import LocalTarget, disk
from prism_agent.runtime.vm import qemu
from prism_agent.runtime.vm.kernel import Initramfs, find_kernel
from prism_cli.bench.figures import Round
from prism_cli.bench.runner import Part, Size, Workload
from prism_cli.bench.target import Target
from prism_client.aio.operations.images import delete_snapshot, import_image
from prism_client.sync.event_loop import run
from prism_client.sync.sandbox import Sandbox
from prism_contract.limits import GIB, MIB
from tests.rigs.agent.process import VM_ACCELERATOR, AgentProcess
from tests.rigs.agent.steps import cgroup_pids
from tests.rigs.cluster import Cluster
from tests.rigs.image_builder import busybox_image
from tests.rigs.waiting import wait_for

_IMAGE: Final = "bench/machine:1"
#: The memory of the machines whose starts and idle costs are measured.
_SMALL_MIB: Final = 512
#: The memory of the machine that is filled, saved and forked.
_LARGE_MIB: Final = 2048
#: With the kernel, the large machine then uses 1 GiB.
_FILLED_MIB: Final = 920
_FILL: Final = (
    "cd /dev/shm && dd if=/dev/urandom of=0 bs=1M count=1 2>/dev/null && "
    f"for i in $(seq {_FILLED_MIB // 40}); do cat{' 0' * 40} >$i; done"
)
_READ: Final = "for each in /dev/shm/*; do dd if=$each of=/dev/null bs=64k 2>/dev/null; done"
#: Two of its lines are some milliseconds apart, unless the machine stands still.
_TICK: Final = "mkfifo /tmp/never; exec <>/tmp/never; while :; do echo; read -t 0.005 x; done"
#: How many times a machine is restored from one snapshot.
_STARTS: Final = 15
#: How many times the large machine is saved.
_SAVES: Final = 5
#: The copies of the large machine that one call makes.
_FORKS: Final = 8
#: The guest gives free memory back some seconds after it was freed.
_SETTLE_S = 10.0
#: The longest time for which machines without work are watched.
_IDLE_S: Final = 20.0


class _Machines(LocalTarget):
    """A cluster with one agent that runs machines."""

    def __init__(self, cluster: Cluster, agent: AgentProcess, directory: Path) -> None:
        super().__init__(cluster)
        self.agent = agent
        self.directory = directory

    def create(self, memory_mib: int, **options: Any) -> Sandbox:
        options = options or {"image": _IMAGE}
        return self.prism.create(
            runtime="vm", labels=self.labels, memory=f"{memory_mib}Mi", cpu=1, **options
        )

    def processes(self, sandbox: Sandbox) -> list[psutil.Process]:
        """Return QEMU and the bridge. The helper has the same memory as QEMU."""
        found = map(psutil.Process, set(cgroup_pids(self.agent, sandbox.id)))
        return [each for each in found if each.name() != "prism-memory"]


@contextlib.contextmanager
def _cluster(_: Size) -> Iterator[Target]:
    assert find_kernel(), "run `make vm-kernel` first"
    with (
        tempfile.TemporaryDirectory() as name,
        Cluster(Path(name, "control"), 1) as cluster,
        disk(Path(name)) as data,
    ):
        agent = AgentProcess(
            data / "agent", cluster.leader().api, "--on-exit=delete", "--runtime=vm"
        )
        try:
            run(agent.start())
            with contextlib.closing(_Machines(cluster, agent, data)) as target:
                wait_for("the node", lambda: "vm" in target.runtimes())
                archive = Path(name, "image.tar")
                with tarfile.open(archive, "w") as tar:
                    tar.add(busybox_image(Path(name, "layout")), ".")
                with archive.open("rb") as file:
                    run(import_image(target.client.connection, file, _IMAGE))
                yield target
        finally:
            run(agent.clear())


class _PlainQemu:
    """QEMU alone, with the same kernel. Its memory is a file, which a fork copies."""

    def __init__(self, directory: Path, name: str, memory_mib: int, script: str = "") -> None:
        self.memory = directory / f"{name}.ram"
        self._state = directory / "plain.state"
        archive = directory / "plain.initramfs"
        if script:
            files = Initramfs()
            for each in ("bin", "dev", "tmp"):
                files.add_directory(each)
            files.add_file("bin/sh", Path(shutil.which("busybox") or "").read_bytes(), 0o755)
            text = f"#!/bin/sh\nmount -t devtmpfs dev /dev; mkdir /dev/shm\n{script}\n"
            files.add_file(
                "init", f"{text}while echo ready; read x; do sh -c :; done".encode(), 0o755
            )
            archive.write_bytes(files.finish())
        (ours, its) = socket.socketpair()
        (console, serial) = socket.socketpair()
        is_kvm = VM_ACCELERATOR == qemu.KVM
        size = f"{memory_mib}M"
        memory = f"memory-backend-file,id=ram,mem-path={self.memory},size={size},share=on"
        with ours, its, console, serial:
            self.process = psutil.Popen(
                [
                    qemu.QEMU,
                    "-nodefaults",
                    "-display",
                    "none",
                    "-m",
                    size,
                    "-accel",
                    "kvm" if is_kvm else "tcg",
                    "-cpu",
                    "host" if is_kvm else "max",
                    "-machine",
                    "q35,memory-backend=ram",
                    "-serial",
                    "chardev:serial",
                    "-chardev",
                    f"socket,id=serial,fd={serial.fileno()}",
                    "-object",
                    memory,
                    "-mon",
                    "chardev=qmp,mode=control",
                    "-kernel",
                    str(find_kernel()),
                    "-initrd",
                    str(archive),
                    "-append",
                    "console=ttyS0 quiet no_timer_check",
                    "-chardev",
                    f"socket,id=qmp,fd={its.fileno()}",
                    *([] if script else ["-incoming", "defer"]),
                ],
                stdin=subprocess.DEVNULL,
                pass_fds=[its.fileno(), serial.fileno()],
            )
            self._stream = ours.makefile("rw")
            self._console = console.makefile("rw")
        self._call("qmp_capabilities")
        wanted = [{"capability": each, "state": True} for each in ("x-ignore-shared", "events")]
        self._call("migrate-set-capabilities", capabilities=wanted)
        if script:
            self._wait_for_prompt()
        else:
            self._migrate("migrate-incoming", f"exec:cat {self._state}")
            self._call("cont")

    def _wait_for_prompt(self) -> None:
        assert any("ready" in line for line in self._console), "plain QEMU has ended"

    def run_command(self) -> None:
        """Let the shell on its console start a program."""
        print(file=self._console, flush=True)
        self._wait_for_prompt()

    def _call(self, command: str, **arguments: object) -> None:
        print(json.dumps({"execute": command, "arguments": arguments}), file=self._stream)
        self._stream.flush()
        while "return" not in (answer := json.loads(self._stream.readline())):
            assert "error" not in answer, answer

    def _migrate(self, command: str, uri: str) -> None:
        self._call(command, uri=uri)
        while '"completed"' not in (line := self._stream.readline()):
            assert line
            assert '"failed"' not in line

    def save(self, name: str) -> float:
        """Save it for a machine with another name, and return for how long it stood still."""
        began_s = time.perf_counter()
        self._call("stop")
        self._migrate("migrate", f"exec:cat >{self._state}")
        target = self.memory.with_name(f"{name}.ram")
        subprocess.run(["cp", "--reflink=auto", self.memory, target], check=True)
        self._call("cont")
        return time.perf_counter() - began_s

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self._stream.close()
        self._console.close()
        self.memory.unlink()


def _memory_bytes(processes: Iterable[psutil.Process], *kinds: str) -> int:
    """Return memory that is counted once, also if processes share it, with the page tables."""
    files = (
        f"/proc/{each.pid}/{name}" for each in processes for name in ("smaps_rollup", "status")
    )
    lines = (line.split() for each in files for line in Path(each).read_text().splitlines())
    return sum(1024 * int(line[1]) for line in lines if line[0][:-1] in (*kinds, "VmPTE"))


def resume(target: Target, size: Size) -> Round:
    """Create a machine from a snapshot and run a command, by turns with a restore of QEMU."""
    assert isinstance(target, _Machines)
    took_s = []
    plain_s = []
    with_command_s = []
    with target.create(_SMALL_MIB) as original:
        original.exec(["true"], check=True)
        snapshot = original.snapshot()
    with contextlib.closing(_PlainQemu(target.directory, "first", _SMALL_MIB, ":")) as plain:
        for _ in range(size.limit(_STARTS)):
            began_s = time.perf_counter()
            with target.create(_SMALL_MIB, snapshot=snapshot) as copy:
                copy.exec(["true"], check=True)
                took_s.append(time.perf_counter() - began_s)
            plain.save("copy")
            began_s = time.perf_counter()
            with contextlib.closing(_PlainQemu(target.directory, "copy", _SMALL_MIB)) as restored:
                plain_s.append(time.perf_counter() - began_s)
                restored.run_command()
                with_command_s.append(time.perf_counter() - began_s)
    took_ms = 1e3 * statistics.median(took_s)
    plain_ms = 1e3 * statistics.median(plain_s)
    figures = {"p50_ms": took_ms, "plain_ms": plain_ms, "added_ms": took_ms - plain_ms}
    return Round({**figures, "plain_with_command_ms": 1e3 * statistics.median(with_command_s)})


def fork(target: Target, size: Size) -> Round:
    """Save a machine that uses 1 GiB, and let eight forks read all of it."""
    assert isinstance(target, _Machines)
    with target.create(_LARGE_MIB) as original:
        original.exec(_FILL, check=True, timeout=900)
        used_bytes = _memory_bytes(target.processes(original), "Pss")
        ticks = original.start_exec(_TICK)
        times_s = list[float]()
        reader = threading.Thread(
            target=lambda: [times_s.append(time.perf_counter()) for _ in ticks.lines()]
        )
        reader.start()
        gaps_s = []
        saves_s = []
        for _ in range(size.limit(_SAVES)):
            first = _next_tick(times_s)
            began_s = time.perf_counter()
            snapshot = original.snapshot()
            saves_s.append(time.perf_counter() - began_s)
            during = times_s[first : _next_tick(times_s) + 1]
            gaps_s.append(max(b - a for a, b in itertools.pairwise(during)))
            run(delete_snapshot(target.client.connection, snapshot))
        ticks.kill()
        reader.join()
        forks = original.fork(size.limit(_FORKS))
    for each in forks:
        each.exec(_READ, check=True, timeout=900)
    processes = [it for each in forks for it in target.processes(each)]
    forks_bytes = _memory_bytes(processes, "Pss")
    maps = (it for each in processes for it in each.memory_maps(grouped=False))
    translated_bytes = sum(each.pss for each in maps if each.perms == "rwxp")
    target.remove_run()
    with contextlib.closing(_PlainQemu(target.directory, "first", _LARGE_MIB, _FILL)) as plain:
        plain_s = plain.save("copy")
    (target.directory / "copy.ram").unlink()
    return Round(
        {
            "standstill_ms": 1e3 * statistics.median(gaps_s),
            "plain_standstill_ms": 1e3 * plain_s,
            "snapshot_s": statistics.median(saves_s),
            "original_gib": used_bytes / GIB,
            "forks_gib": forks_bytes / GIB,
            "translated_code_gib": translated_bytes / GIB,
        }
    )


def _next_tick(times_s: list[float]) -> int:
    count = len(times_s)
    wait_for("a line of the machine", lambda: len(times_s) > count)
    return count


def idle(target: Target, size: Size) -> Round:
    """Measure a machine that has booted, a fork of it, and plain QEMU, while they do nothing."""
    assert isinstance(target, _Machines)
    with (
        target.create(_SMALL_MIB) as booted,
        contextlib.closing(_PlainQemu(target.directory, "first", _SMALL_MIB, ":")) as plain,
    ):
        (copy,) = booted.fork()
        copy.exec(["true"], check=True)
        groups = {"booted": target.processes(booted), "fork": target.processes(copy)}
        groups["plain"] = [plain.process]
        time.sleep(min(size.seconds, _SETTLE_S))
        before_s = {name: _cpu_s(each) for name, each in groups.items()}
        idle_s = min(size.seconds, _IDLE_S)
        time.sleep(idle_s)
        figures = {}
        for name, each in groups.items():
            figures[f"{name}_cpu_percent"] = 100 * (_cpu_s(each) - before_s[name]) / idle_s
            figures[f"{name}_mib"] = _memory_bytes(each, "Pss_Anon", "Pss_Shmem") / MIB
        figures["plain_mib"] += plain.memory.stat().st_blocks * 512 / MIB
    return Round(figures)


def _cpu_s(processes: Iterable[psutil.Process]) -> float:
    files = (
        Path(f"/proc/{it.pid}/task/{each.id}/schedstat")
        for it in processes
        for each in it.threads()
    )
    return sum(int(each.read_text().split()[0]) for each in files) / 1e9


def _why_not(_: Target) -> str:
    return "" if os.geteuid() == 0 else "it needs root"


MACHINES: Final = Part(
    _cluster,
    (
        Workload(
            "vm-resume",
            "a machine from a snapshot with memory, until its first command has ended",
            resume,
            why_not=_why_not,
        ),
        Workload(
            "vm-fork",
            "a machine that uses 1 GiB is saved, and eight forks read all of it",
            fork,
            why_not=_why_not,
        ),
        Workload(
            "vm-idle",
            "what an idle machine takes for itself, after a boot and as a fork",
            idle,
            why_not=_why_not,
        ),
    ),
)
