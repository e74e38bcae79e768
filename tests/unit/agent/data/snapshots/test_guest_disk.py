"""A virtual machine lies about its changes."""

import errno
import itertools
import os
import stat
import struct
import threading
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from prism_agent.data.snapshots import budget, guest_disk
from prism_agent.data.snapshots.guest_disk import ChangesRefusedError
from prism_contract.errors import QueueFullError, SandboxGoneError
from prism_contract.limits import MIB
from prism_formats.archive.system import system
from tests.fuzz.targets.guest_changes import DIRECTORY, FILE, LyingGuest, listed, read, root

LINK = FILE._replace(mode=stat.S_IFLNK | 0o777)
HONEST = root({b"f": FILE, b"d": DIRECTORY}) + listed(3, b"d", {})
LIES: dict[str, tuple[bytes, dict[str, Any]]] = {
    "no root": (b"", {}),
    "list of files is invalid": (HONEST + listed(9, b"deep", {}), {}),
    "invalid name": (root({b"..": FILE}), {}),
    "a file has an invalid name": (root({b"../../etc/passwd": FILE}), {}),
    "unknown type": (root({b"disk": FILE._replace(mode=0o666)}), {}),
    "hard links": (root({b"a": LINK._replace(links=2), b"b": FILE._replace(links=2)}), {}),
    "link is empty": (root({b"l": LINK}), {"readlinkat": lambda: b""}),
    "attributes": (HONEST, {"flistxattr": lambda: b"user." + 300 * b"x", "redirect": b"x"}),
    "invalid properties": (root({b"f": FILE._replace(uid=2**32 - 1)}), {}),
    "directory is missing": (root({b"d": DIRECTORY}), {}),
    "not in its parent": (root({}) + listed(3, b"d", {}), {}),
    "leaves out": (root({b"d": DIRECTORY}) + listed(3, b"d", {}, is_omitted=1), {}),
    "invalid path": (HONEST, {"redirect": b"/../../etc"}),
    "sends more data": (root({b"f": FILE._replace(size=2**60)}), {}),
    "too many files": (root({b"%d" % each: FILE for each in range(101)}), {}),
    "is too long": (HONEST, {"read": lambda: bytes(MIB)}),
    "disk is frozen": (HONEST, {"pread": lambda: b""}),
    "No space left": (HONEST, {"syncfs": lambda: -errno.ENOSPC}),
    "breaks off": (HONEST, {"fstat": lambda: 0}),
}


def test_an_honest_answer_is_read_and_a_made_up_index_is_not() -> None:
    index = listed(2, b"work", {}) + listed(3, b"index", {b"00fb": FILE})
    tree = read(LyingGuest(HONEST + index))
    assert [*tree] == [b"0/upper", b"0/upper/d"]
    assert tree[b"0/upper"].files[b"f"].data_bytes == 4


def test_a_machine_is_not_blamed_because_its_node_has_set_its_clock_back() -> None:
    def clock() -> bytes:
        return struct.pack("=2q", int(sum(it.args[0] for it in guest.sleep.mock_calls)), next(ns))

    ns = itertools.count(1)
    guest = LyingGuest(root({b"f": FILE._replace(changed_ns=900_000_000)}), clock_gettime=clock)
    assert b"f" in read(guest)[b"0/upper"].files


@pytest.mark.parametrize("why", LIES)
def test_an_impossible_answer_is_the_fault_of_the_sandbox(
    why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(guest_disk, "_FILES_MAX", 100)
    monkeypatch.setattr(guest_disk, "_LISTING_BYTES_MAX", 2 * MIB)
    with pytest.raises(ChangesRefusedError, match=why) as raised:
        read(LyingGuest(LIES[why][0], **LIES[why][1]))
    assert raised.value.origin == "sandbox"


def test_a_read_ends_with_its_sandbox_although_the_guest_lists_files_without_end() -> None:
    def answer() -> bytes:
        stop.set()
        return b"x"

    with pytest.raises(SandboxGoneError):
        read(LyingGuest(HONEST, read=answer), stop := threading.Event())
    assert system.getpid() == os.getpid(), "this thread works on the node again"


@pytest.mark.parametrize(("stored_mib", "minutes"), [(0, 5), (600, 15), (2**20, 60)])
def test_the_time_for_a_read_depends_on_the_data_that_the_node_sees(
    monkeypatch: pytest.MonkeyPatch, stored_mib: int, minutes: int
) -> None:
    answer = Mock(return_value=b"x")
    monkeypatch.setattr(guest_disk, "time", Mock(monotonic=lambda: 60 * answer.call_count))
    with pytest.raises(ChangesRefusedError, match="takes too long"):
        read(LyingGuest(HONEST, read=answer), stored_bytes=stored_mib * MIB)
    assert answer.call_count == minutes


def test_a_block_device_without_a_number_is_left_out() -> None:
    tree = read(LyingGuest(root({b"disk": FILE._replace(mode=stat.S_IFBLK)})))
    assert tree[b"0/upper"].files == {}


@pytest.mark.parametrize("error", [SandboxGoneError("off"), QueueFullError("", retry_after_s=1)])
def test_a_machine_that_takes_no_stream_cannot_blame_the_cluster(
    error: Exception, tmp_path: Path
) -> None:
    with pytest.raises(ChangesRefusedError):
        guest_disk.open_in_guest(
            Mock(path=tmp_path), Mock(side_effect=error), Mock(), lambda: (0, 0)
        ).__enter__()


def test_a_large_report_delays_no_other_runtime(monkeypatch: pytest.MonkeyPatch) -> None:
    def answer() -> bytes:
        with budget.Budget(Mock(side_effect=[None, AssertionError("it waits")])) as other:
            other.charge(1)
        return b"data"

    guest = LyingGuest(HONEST, pread=answer)
    monkeypatch.setattr(budget, "_LARGE_BYTES", 0)
    assert read(guest)


def test_a_machine_is_not_blamed_for_its_wait_for_another(monkeypatch: pytest.MonkeyPatch) -> None:
    guest = LyingGuest(HONEST)
    lock = Mock()
    for module in (budget, guest_disk):
        monkeypatch.setattr(module, "time", Mock(monotonic=lambda: 3600 * lock.acquire.call_count))
    monkeypatch.setattr(budget, "_LARGE_BYTES", 0)
    monkeypatch.setattr(budget, "_large_report_lock", lock)
    assert read(guest)
    assert lock.acquire.called


def test_a_silent_guest_has_two_minutes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guest_disk, "time", Mock(monotonic=(seconds := itertools.count()).__next__))
    with pytest.raises(ChangesRefusedError, match="takes too long"):
        read(Mock(send=len, recv_into=Mock(side_effect=TimeoutError)))
    assert 120 < next(seconds) < 130
