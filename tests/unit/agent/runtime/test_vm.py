"""The parts of the runtime `vm` that need no machine."""

import ast
import asyncio
import contextlib
import errno
import io
import json
import os
import socket
import stat
import struct
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import zstandard
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk import GUEST_HEADER, Disks
from prism_agent.data.disks.saved_machine import STATE_BYTES_MAX, SavedMachine, mark_used
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.workers.runner import TURNS_MAX
from prism_agent.errors import StartError
from prism_agent.guest.files.base import FileAccess, Files
from prism_agent.linux import guest_calls
from prism_agent.linux.cgroups import CgroupUsage
from prism_agent.linux.guest_calls import ROOT_DESCRIPTOR, GuestSystem
from prism_agent.linux.seccomp import build_ioctl_filter
from prism_agent.runtime.limits import limits_with_defaults
from prism_agent.runtime.namespaces.sandbox_directory import listen
from prism_agent.runtime.registry import AUTO, candidates, vm_settings
from prism_agent.runtime.runtime_state import RuntimeState
from prism_agent.runtime.vm import guest as vm_guest
from prism_agent.runtime.vm import qemu, sizes
from prism_agent.runtime.vm import runtime as vm_runtime
from prism_agent.runtime.vm.kernel import load_kernel
from prism_agent.runtime.vm.monitor import MONITOR_SOCKET, Monitor
from prism_agent.runtime.vm.runtime import VmRuntime
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.usage import count_end
from prism_agent.storage.record import Record
from prism_contract.errors import PrismError, SandboxGoneError
from prism_contract.limits import MIB
from tests import needs
from tests.rigs.programs import run_program

ROOT = Path(__file__).parents[4]


def test_the_node_neither_mounts_nor_repairs_nor_grows_the_disk_of_a_guest(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    Disks(tmp_path, for_guests=True).create(disk, 8 * MIB)
    assert disk.read_bytes().startswith(GUEST_HEADER)
    # A guest can write a whole file system there, whose spare superblocks e2fsck would find.
    run_program("mkfs.ext4", "-qF", "-b", "1024", disk, "16M")
    with disk.open("r+b") as file:
        file.write(GUEST_HEADER)
    before = disk.read_bytes()
    with pytest.raises(OSError, match="the disk of a virtual machine"):
        Disks.mount(disk)
    with pytest.raises(OSError, match="the disk of a virtual machine"):
        Disks(tmp_path).open(disk, 64 * MIB)
    assert disk.read_bytes() == before


def test_machines_are_offered_with_a_kernel_and_emulated_only_on_request() -> None:
    assert "vm" not in candidates(AUTO)
    assert "vm" not in candidates(AUTO, vm_settings(AUTO, "", AUTO))
    assert candidates(AUTO, vm_settings(AUTO, "/kernel", AUTO))[-1] == "vm"
    assert candidates(AUTO, vm_settings(AUTO, "", "kvm"))[-1] == "vm"
    assert vm_settings(AUTO, "/kernel", AUTO).accelerators == ("kvm",)
    assert vm_settings("vm", "", AUTO).accelerators == ("kvm", "emulation")
    assert vm_settings(AUTO, "/kernel", "emulation").accelerators == ("emulation",)
    assert vm_settings("vm", "", "kvm").accelerators == ("kvm",)


@needs.vm
async def test_a_file_server_that_fails_is_not_taken_for_a_failure_of_kvm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    qemu.check_file_server()
    arguments = qemu.file_server_arguments
    monkeypatch.setattr(
        qemu, "file_server_arguments", lambda *a, **k: [*arguments(*a, **k), "-o", "unheard"]
    )
    journal = Mock(load=lambda: ({}, []))
    data = Mock(path=tmp_path, network_volumes=None)
    probe = await VmRuntime(data, journal, Mock(), vm_settings("vm", "", AUTO)).probe(Mock())
    assert not probe.ready
    assert probe.message.startswith(f"the file server {qemu.find_file_server()} does not work")
    assert "unheard" in probe.message


def _play_qemu(listener: socket.socket, state: bytes) -> bytes:
    """Answer a migration only when its state has passed, and return the loaded state."""
    loaded = b""
    with listener.accept()[0] as connection, contextlib.ExitStack() as stack:
        while (request := socket.recv_fds(connection, 4096, 1))[0]:
            command = json.loads(request[0])["execute"]
            if command == "getfd":
                stream = stack.enter_context(socket.socket(fileno=request[1][0]))  # not a file
            elif command in ("migrate", "migrate-incoming"):
                with contextlib.suppress(ConnectionError), stream, stream.makefile("rb") as file:
                    if command == "migrate":
                        stream.sendall(state)
                    else:
                        loaded = file.read()
                    connection.send(b'{"event": "MIGRATION", "data": {"status": "completed"}}\n')
            with contextlib.suppress(ConnectionError):
                connection.send(b'{"return": {}}\n')
    return loaded


def test_the_state_of_the_devices_goes_through_a_socket_and_has_a_limit(tmp_path: Path) -> None:
    def save() -> bytes:
        with Monitor(tmp_path) as monitor:
            monitor.prepare()
            monitor.begin_save()
            return monitor.finish_save()

    state = os.urandom(2 * MIB)
    with (
        socket.socket(fileno=listen(tmp_path / MONITOR_SOCKET, socket.SOCK_STREAM)) as listener,
        ThreadPoolExecutor(1) as threads,
    ):
        listener.settimeout(60)
        threads.submit(_play_qemu, listener, state)
        assert save() == state
        loaded = threads.submit(_play_qemu, listener, b"")
        with Monitor(tmp_path) as monitor:
            monitor.prepare()
            monitor.load(state)
        assert loaded.result() == state
        threads.submit(_play_qemu, listener, bytes(STATE_BYTES_MAX))
        with pytest.raises(OSError, match="too large"):
            save()


def test_a_machine_has_a_processor_for_each_core_rounded_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(4)))
    limits = [sandbox_pb2.Limits(cpu_millicores=each) for each in (100, 1000, 1001, 9000)]
    assert list(map(sizes.processors, limits)) == [1, 1, 2, 4]


def test_a_copy_needs_the_saved_memory_limit_and_a_wake_at_least_that() -> None:
    saved = Mock(memory_bytes=256 * MIB)
    less, same, more = (sandbox_pb2.Limits(memory_bytes=each * MIB) for each in (255, 256, 257))
    for limits, is_copy in ((same, True), (same, False), (more, False)):
        sizes.check_saved(saved, limits, is_copy=is_copy)
    for limits, is_copy in ((less, True), (less, False), (more, True)):
        with pytest.raises(StartError, match="must be 256 MiB"):
            sizes.check_saved(saved, limits, is_copy=is_copy)


def test_modules_of_a_kernel_come_after_those_that_they_need(tmp_path: Path) -> None:
    (kernel := tmp_path / "boot/vmlinuz-1.0").parent.mkdir()
    kernel.touch()
    (modules := tmp_path / "lib/modules/1.0/kernel").mkdir(parents=True)
    built_in = "virtio_pci virtio_console virtio_blk virtio_balloon virtio_net ext4 overlay erofs"
    modules.with_name("modules.builtin").write_text(f"{built_in} tcp_diag")
    for name in ("modules.order", "modules.builtin.modinfo"):
        modules.with_name(name).touch()
    (modules / "virtiofs.ko").write_bytes(b"\0depends=fuse,virtio-pci\0")
    with pytest.raises(StartError, match="has no module fuse"):
        load_kernel(kernel, tmp_path / "copy")
    packer = zstandard.ZstdCompressor(write_content_size=False)
    (modules / "fuse.ko.zst").write_bytes(packer.compress(b"\0depends=\0"))
    assert list(load_kernel(kernel, tmp_path / "copy").modules_for(["ext4", "virtiofs"])) == [
        "fuse",
        "virtiofs",
    ]


@pytest.fixture
def ends() -> Iterator[tuple[GuestSystem, socket.socket]]:
    own, guest = socket.socketpair()
    with own, guest:
        own.settimeout(0.05)
        yield GuestSystem(own, lambda: False), guest


def test_a_descriptor_of_a_guest_is_never_one_of_the_agent(
    ends: tuple[GuestSystem, socket.socket],
) -> None:
    system, guest = ends
    for number in (0, 2**32, 2**63 - 1):
        guest.send(struct.pack("=q", number))
        with pytest.raises(OSError, match=os.strerror(errno.EBADF)):
            os.fstat(system.open("/", os.O_PATH))


def test_a_guest_cannot_send_more_than_was_asked_for_or_keep_a_call_waiting(
    ends: tuple[GuestSystem, socket.socket],
) -> None:
    system, guest = ends
    guest.send(struct.pack("=q", 2**62) + b"1234")
    assert system.read(ROOT_DESCRIPTOR, 4) == b"1234"
    with pytest.raises(SandboxGoneError, match="does not answer"):
        system.fstat(ROOT_DESCRIPTOR)


class _EndlessGuest(socket.socket):
    """Takes the place of a stream to a guest in which each directory has no end."""

    def __init__(self, name: bytes, on_listing: Callable[[], object] = lambda: None) -> None:
        super().__init__()
        self._entry = struct.pack("=16xHB", 19 + len(name), 8) + name
        self._on_listing = on_listing
        self._answer = io.BytesIO()
        self.listings = 0

    def send(self, data: Any, _flags: int = 0) -> int:
        self._answer = io.BytesIO(self._make(bytes(data)))
        return len(data)

    def _make(self, call: bytes) -> bytes:
        if len(call) == 4:  # the start of the process
            return b"\0"
        number, _, _, _, size, is_counted = struct.unpack_from("=6I", call)
        if number == 217:  # getdents
            self.listings += 1
            assert self.listings < 1000, "the agent would go on without end"
            self._on_listing()
            return struct.pack("=q", 100 * len(self._entry)) + 100 * self._entry
        if number == 262 and self._entry[19:] + b"\0" in call[72:]:  # fstatat of an entry
            return struct.pack("=q", -errno.ENOENT)
        status = struct.pack("=QQQI", 1, 1, 1, stat.S_IFDIR | 0o777)
        return (
            struct.pack("=q", 1) + status.ljust(size, b"\0")[: min(size, 1) if is_counted else size]
        )

    def recv_into(self, buffer: Any, _size: int = 0, _flags: int = 0) -> int:
        return self._answer.readinto(buffer)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """The clocks of the calls in a guest. Set `cpu_s`."""
    fake = Mock(cpu_s=0, thread_time=lambda: fake.cpu_s)
    monkeypatch.setattr(guest_calls, "time", fake)
    return fake


@pytest.mark.parametrize(
    ("call", "name", "error"),
    [
        (lambda files: files.list_directory("/d", False), b".", "does not answer"),
        (lambda files: files.list_directory("/d", False), b"gone", "too many entries"),
        (lambda files: files.list_directory("/d", False, 10), b"gone", "too many files"),
        (lambda files: files.remove("/d", True), b"file", "too many files"),
    ],
)
async def test_a_file_call_ends_although_the_guest_lists_files_without_end(
    call: Callable[[Files], Awaitable[object]],
    name: bytes,
    error: str,
    clock: Mock,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stream = _EndlessGuest(name, lambda: setattr(clock, "cpu_s", clock.cpu_s + 0.2))
    monkeypatch.setattr(vm_guest, "become_user", lambda *_: None)
    monkeypatch.setattr(vm_guest, "open_stream", lambda _: stream)
    guest = vm_guest.VmGuest(Mock(disk=Path("disk")), Mock(), Mock(), None)
    files = guest.open_files(FileAccess())
    try:
        with pytest.raises(PrismError, match=error):
            await call(files)
    finally:
        await files.end()


async def test_machines_that_stall_delay_no_read_of_another_sandbox() -> None:
    layers = Mock()  # so a turn or a shared thread would fail
    release = threading.Event()
    read = partial(SnapshotLayers.run_save, layers, "project", source=Mock(is_of_guest=True))
    await asyncio.gather(*(read(release.wait) for _ in range(TURNS_MAX)), read(release.set))


def test_file_calls_make_no_system_call_that_a_guest_would_not_get() -> None:
    """Otherwise a path that a guest has chosen could be used on the node."""
    archive = ("attributes", "directories", "pack", "unpack", "writer")
    files = [ROOT / f"prism_formats/archive/{name}.py" for name in archive]
    files += [ROOT / f"prism_agent/linux/{name}.py" for name in ("inotify", "open_inside")]
    files += (ROOT / "prism_agent/runtime/node_files").glob("*.py")
    files += [ROOT / f"prism_agent/data/snapshots/{name}.py" for name in ("reading", "digests")]
    harmless = {"DirEntry", "fsdecode", "fsencode", "strerror", "stat_result", "geteuid"}
    for path in files:
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
                owner = node.value.id
                name = node.attr
                if owner in ("os", "libc") and path.name != "user.py":
                    assert name.isupper() or name in harmless, (path, name)
                if owner == "system":
                    assert hasattr(GuestSystem, name), (path, name)


@pytest.mark.parametrize(
    ("request_number", "code"),
    [(0x4C06, errno.ENOTTY), (0x1274, errno.ENOTTY), (0x541B, errno.EBADF)],
)
def test_qemu_cannot_change_or_trace_a_loop_device(request_number: int, code: int) -> None:
    program = (
        "import ctypes, struct, sys; code = sys.stdin.buffer.read()\n"
        "libc, data = ctypes.CDLL(None, use_errno=True), ctypes.create_string_buffer(code)\n"
        "assert libc.prctl(38, 1, 0, 0, 0) == 0\n"  # no new privileges
        "assert libc.prctl(22, 2, struct.pack('HP', len(code) // 8, ctypes.addressof(data))) == 0\n"
        f"libc.ioctl(-1, {request_number}, 0); print(ctypes.get_errno())"
    )
    command = [sys.executable, "-S", "-c", program]
    rules = build_ioctl_filter(qemu.IOCTL_KINDS)
    assert int(subprocess.check_output(command, input=rules)) == code


@pytest.mark.parametrize("told_bytes", [0, 2**62 - 1])
def test_a_guest_does_not_decide_what_its_disk_costs(tmp_path: Path, told_bytes: int) -> None:
    """A large number would also overflow the sums in the reports of its node."""
    (tmp_path / "status").write_bytes(struct.pack("=3Q", 0, 0, told_bytes))
    (tmp_path / "disk").write_bytes(os.urandom(MIB))
    journal = Mock(load=lambda: ({}, []), directory=lambda _: tmp_path)
    cgroups = Mock(usage=lambda _: CgroupUsage())
    settings = vm_settings("vm", "", AUTO)
    state = Mock(
        runtimes={
            "vm": VmRuntime(Mock(path=tmp_path, network_volumes=None), journal, cgroups, settings)
        }
    )
    record = Record.unassigned("sb-1", "", "vm")
    RuntimeState(record).cgroup = "sb-1"
    count_end(state, SandboxHandle(record, sandbox_pb2.SandboxSpec(), Mock()))
    assert 1 <= state.ledger.count.call_args.args[2].disk_mib < 2
    # A QEMU that was taken over can also fill the map of its blocks.
    (tmp_path / "block-map").write_bytes(os.urandom(2 * MIB))
    count_end(state, SandboxHandle(record, sandbox_pb2.SandboxSpec(), Mock()))
    assert 3 <= state.ledger.count.call_args.args[2].disk_mib < 4


async def test_cancelled_calls_to_a_silent_guest_keep_a_limited_number_of_threads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(vm_guest, "_CLEAN_UP_S", 3600.0)
    monkeypatch.setattr(vm_guest, "_STREAMS_IN_CLEANUP_MAX", 2)
    monkeypatch.setattr(vm_guest, "become_user", lambda *_: None)
    loop = asyncio.get_running_loop()
    ends = []
    guest = vm_guest.VmGuest(Mock(disk=tmp_path / "disk"), Mock(), Mock(), None)
    with contextlib.ExitStack() as stack:
        listening = listen(tmp_path / vm_guest.STREAMS_SOCKET, socket.SOCK_STREAM)
        (bridge := stack.enter_context(socket.socket(fileno=listening))).setblocking(False)
        for _ in range(3):
            files = guest.open_files(FileAccess())
            call = loop.create_task(files.describe("/", False))
            stream = stack.enter_context((await loop.sock_accept(bridge))[0])
            await loop.sock_recv(stream, 4)  # its thread waits for the answer
            call.cancel()
            ends.append(files.end())
        await asyncio.wait(ends[:1], timeout=60)
        is_over = [each.done() for each in ends]
    await asyncio.wait(ends)
    assert is_over == [True, False, False]


@pytest.mark.parametrize(("limit_bytes", "is_resumed"), [(64 * MIB, True), (64 * MIB + 1, False)])
async def test_a_resize_compares_the_limit_with_the_disk_that_the_guest_has(
    tmp_path: Path, limit_bytes: int, is_resumed: bool
) -> None:
    """A disk has whole blocks, and the file of a resumed machine also has its memory."""
    with (tmp_path / "disk").open("wb") as file:
        file.truncate((192 if is_resumed else 64) * MIB)
        if is_resumed:
            mark_used(file.fileno(), SavedMachine(machine="", disk_bytes=64 * MIB))
    journal = Mock(load=lambda: ({}, []), directory=lambda _: tmp_path)
    data = Mock(path=tmp_path, network_volumes=None)
    runtime = VmRuntime(data, journal, Mock(), vm_settings("vm", "", AUTO))
    spec = sandbox_pb2.SandboxSpec(limits=sandbox_pb2.Limits(disk_bytes=limit_bytes))
    record = Record.unassigned("sb-1", "", "vm")
    RuntimeState(record).memory_bytes = limits_with_defaults(spec).memory_bytes
    RuntimeState(record).shape = sizes.shape(limits_with_defaults(spec))
    await runtime.resize(record, spec)
    spec.limits.disk_bytes = 192 * MIB
    with pytest.raises(OSError, match="grows at the next start"):
        await runtime.resize(record, spec)


@pytest.mark.parametrize("suffix", [".xz", ".gz", ".zst"])
def test_a_damaged_module_is_named(tmp_path: Path, suffix: str) -> None:
    (kernel := tmp_path / "boot/vmlinuz-1.0").parent.mkdir()
    kernel.touch()
    (modules := tmp_path / "lib/modules/1.0/kernel").mkdir(parents=True)
    modules.with_name("modules.builtin").touch()
    (modules / f"tcp_diag.ko{suffix}").write_bytes(b"\x1f\x8b")
    with pytest.raises(StartError, match=r"tcp_diag\.ko.* is damaged"):
        load_kernel(kernel, tmp_path / "copy")


async def test_a_resumed_machine_does_not_claim_processors_that_it_lacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved = SavedMachine(machine="", disk_bytes=64 * MIB, memory_bytes=256 * MIB, processors=1)
    monkeypatch.setattr(vm_runtime, "find_saved", lambda _: saved)
    monkeypatch.setattr(vm_runtime, "check_resumable", lambda *_: None)
    monkeypatch.setattr(vm_runtime, "IdRanges", lambda *_: Mock())
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})
    with (tmp_path / "disk").open("wb") as file:
        file.truncate(saved.disk_bytes)
    journal = Mock(load=lambda: ({}, []), directory=lambda _: tmp_path)
    data = Mock(path=tmp_path, network_volumes=None)
    runtime = VmRuntime(data, journal, Mock(), vm_settings("vm", "", AUTO))
    limits = sandbox_pb2.Limits(cpu_millicores=2000, memory_bytes=256 * MIB, disk_bytes=64 * MIB)
    spec = sandbox_pb2.SandboxSpec(limits=limits)
    record = Record.unassigned("sb-1", "", "vm")
    with pytest.raises(StartError, match="does not work"):  # the record is complete by then
        await runtime.start(record, spec, Mock(writable_disk=tmp_path / "disk"), Mock())
    with pytest.raises(OSError, match="number of processors"):
        await runtime.resize(record, spec)
    spec.limits.cpu_millicores = 1000
    await runtime.resize(record, spec)


def test_a_lack_of_descriptors_is_not_taken_for_the_end_of_a_sandbox(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    runtime_state = RuntimeState(Record.unassigned("sb-1", "", "vm"))
    runtime_state.pid = os.getpid()
    # EINVAL: the pid now belongs to a thread.
    errors = [
        OSError(each, os.strerror(each)) for each in (errno.EMFILE, errno.ESRCH, errno.EINVAL)
    ]
    monkeypatch.setattr(os, "pidfd_open", Mock(side_effect=errors))
    with pytest.raises(OSError, match="Too many open files"):
        runtime_state.find_process()
    assert runtime_state.find_process() is None
    assert runtime_state.find_process() is None


async def test_a_machine_whose_disk_cannot_be_read_is_killed_and_has_lost_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(vm_runtime, "find_saved", Mock(side_effect=OSError(errno.EMFILE, "")))
    journal = Mock(load=lambda: ({}, []), directory=lambda _: tmp_path)
    data = Mock(path=tmp_path, network_volumes=None)
    cgroups = Mock()
    record = Record.unassigned("sb-1", "", "vm")
    RuntimeState(record).cgroup = "sb-1"
    RuntimeState(record).pid = os.getpid()
    await VmRuntime(data, journal, cgroups, vm_settings("vm", "", AUTO)).kill(record)
    cgroups.kill.assert_called_once()
    assert record.has_lost_writes
