"""The seccomp filters can be built, and allow and refuse the intended system calls."""

import ctypes
import errno
import platform
import struct

import pytest

from prism_agent.linux import seccomp
from prism_daemon_base.seccomp import number_of

#: Architecture numbers of the audit subsystem, as seccomp uses them.
_ARCHITECTURES = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}


@pytest.mark.parametrize(
    "call",
    ["mount", "bpf", "keyctl", "io_uring_setup", "userfaultfd", "setns", "unshare", "kexec_load",
     "init_module", "open_by_handle_at", "perf_event_open", "pidfd_getfd", "clone3",
     "io_setup"],
)  # fmt: skip
def test_dangerous_calls_are_not_allowed(call: str) -> None:
    assert call not in seccomp.ALLOWED


def _decide(program: bytes, call: int, *arguments: int) -> int:
    """Run a filter as the kernel does, and return its result."""
    data = struct.pack("=iIQ6Q", call, _ARCHITECTURES[platform.machine()], 0, *arguments)
    accumulator = at = 0
    while True:
        code, if_true, if_false, operand = struct.unpack_from("=HBBI", program, at)
        at += 8
        match code:
            case 0x20:  # load a word
                (accumulator,) = struct.unpack_from("=I", data, operand)
            case 0x54:
                accumulator &= operand
            case 0x05:
                at += 8 * operand
            case 0x15 | 0x25 | 0x35:
                holds = {0x15: accumulator == operand, 0x25: accumulator > operand,
                         0x35: accumulator >= operand}[code]  # fmt: skip
                at += 8 * (if_true if holds else if_false)
            case 0x06:
                return int(operand)
            case _:
                raise AssertionError(f"instruction {code:#x}")


def test_filter_result_of_each_call_matches_the_lists() -> None:
    filters = seccomp.build_filters()
    assert not set(seccomp.ALLOWED) & set(seccomp.FORBIDDEN)
    resolve = ctypes.CDLL("libseccomp.so.2").seccomp_syscall_resolve_name
    numbers = {name: resolve(name.encode()) for name in (*seccomp.ALLOWED, *seccomp.FORBIDDEN)}
    expected_results = dict.fromkeys(range(1024), 0x50000 | errno.ENOSYS)
    expected_results |= {numbers[name]: 0x7FFF0000 for name in seccomp.ALLOWED}
    expected_results |= {numbers[name]: 0x50000 | errno.EPERM for name in seccomp.FORBIDDEN}
    expected_results[resolve(b"personality")] = 0x7FFF0000  # personality 0 is Linux
    wrong = [
        call
        for call, expected in expected_results.items()
        if call >= 0 and _decide(filters[0], call, 0, 0, 0, 0, 0, 0) != expected
    ]
    assert wrong == []
    assert _decide(filters[0], resolve(b"personality"), 0x0400000, 0, 0, 0, 0, 0) != 0x7FFF0000


@pytest.mark.parametrize(
    ("call", "arguments", "error"),
    [
        ("clone", (0x11,), None),
        ("clone", (0x1000_0011,), errno.EPERM),  # CLONE_NEWUSER
        ("mknodat", (0, 0, 0o010600), None),
        ("mknodat", (0, 0, 0o020600), errno.EPERM),
        ("mknodat", (0, 0, 0o060600), errno.EPERM),
        ("sync", (), 0),
        ("prlimit64", (2,), None),
        ("prlimit64", (1,), errno.EPERM),
        ("prlimit64", (1 << 32 | 1,), errno.EPERM),  # the kernel ignores the upper half
        ("setpriority", (0, 1), errno.EPERM),
        ("setpriority", (2, 0), errno.EPERM),  # all processes of the user
        ("socket", (2,), None),
        ("socket", (40,), errno.EAFNOSUPPORT),  # AF_VSOCK
        ("socket", (16, 0, 12), errno.EPROTONOSUPPORT),  # NETLINK_NETFILTER
    ],
)
def test_rules_for_arguments(call: str, arguments: tuple[int, ...], error: int | None) -> None:
    result = _decide(seccomp.build_filters()[1], number_of(call), *(*arguments, *[0] * 6)[:6])
    assert result == (0x7FFF0000 if error is None else 0x50000 | error)
