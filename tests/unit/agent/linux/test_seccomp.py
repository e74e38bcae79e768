"""The seccomp filters can be built, and allow and refuse the intended system calls."""

import ctypes
import errno
import itertools
import platform
import socket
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
                holds = {
                    0x15: accumulator == operand,
                    0x25: accumulator > operand,
                    0x35: accumulator >= operand,
                }[code]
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
    ],
)
def test_rules_for_arguments(call: str, arguments: tuple[int, ...], error: int | None) -> None:
    result = _decide(seccomp.build_filters()[1], number_of(call), *(*arguments, *[0] * 6)[:6])
    assert result == (0x7FFF0000 if error is None else 0x50000 | error)


@pytest.mark.parametrize("call", ["socket", "socketpair"])
def test_only_listed_sockets_can_be_created(call: str) -> None:
    program = seccomp.build_filters()[1]
    number = number_of(call)

    def error(family: int, kind: int, protocol: int) -> int:
        result = _decide(program, number, family, kind, protocol, 0, 0, 0)
        upper = 1 << 32  # the kernel ignores these bits
        kind |= socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK | upper
        assert _decide(program, number, family | upper, kind, protocol | upper, 0, 0, 0) == result
        return result & 0xFFFF

    assert {it for it in range(64) if error(it, 2, 0) != errno.EAFNOSUPPORT} == {1, 2, 10, 16}
    assert [error(socket.AF_UNIX, kind, 0) for kind in (1, 2, 5)] == [0, 0, 0]
    netlink = [error(socket.AF_NETLINK, socket.SOCK_RAW, protocol) for protocol in range(32)]
    assert netlink == [0] + 31 * [errno.EPROTONOSUPPORT]
    errors = {1: errno.EPROTONOSUPPORT, 2: errno.EPROTONOSUPPORT, 3: errno.EPERM}
    for family, ping in ((socket.AF_INET, 1), (socket.AF_INET6, 58)):
        allowed = {(1, 0), (1, 6), (2, 0), (2, 17), (2, 136), (2, ping)}
        for kind, protocol in itertools.product(range(11), range(264)):
            expected = 0 if (kind, protocol) in allowed else errors.get(kind, errno.ESOCKTNOSUPPORT)
            assert error(family, kind, protocol) == expected, (family, kind, protocol)


@pytest.mark.parametrize("call", ["setsockopt", "getsockopt"])
@pytest.mark.parametrize(
    ("level", "allowed", "refused"),
    [
        # SO_ATTACH_BPF, SO_ZEROCOPY
        (socket.SOL_SOCKET, (socket.SO_DEBUG, socket.SO_ERROR, socket.SO_PEERCRED), (50, 60)),
        # IP_OPTIONS, IP_XFRM_POLICY, MCAST_MSFILTER, iptables, multicast routing
        (socket.IPPROTO_IP, (socket.IP_TOS, socket.IP_ADD_MEMBERSHIP), (4, 17, 48, 64, 200)),
        # IPV6_ADDRFORM, IPV6_FLOWLABEL_MGR, IPV6_XFRM_POLICY, IPV6_RTHDR, ip6tables
        (socket.IPPROTO_IPV6, (socket.IPV6_V6ONLY, socket.IPV6_TCLASS), (1, 32, 35, 57, 64)),
        # TCP_MD5SIG, TCP_REPAIR, TCP_ULP, TCP_ZEROCOPY_RECEIVE, TCP_AO_ADD_KEY
        (socket.IPPROTO_TCP, (socket.TCP_NODELAY, socket.TCP_USER_TIMEOUT), (14, 19, 31, 35, 38)),
        # The kernel accepts UDP_ENCAP at both levels.
        (socket.IPPROTO_UDP, (1, 103, 104), (100,)),
        (socket.IPPROTO_UDPLITE, (10, 11), (100,)),
        (270, (1, 11, 12), (8,)),  # NETLINK_LISTEN_ALL_NSID
        (socket.IPPROTO_SCTP, (), (1,)),
        (282, (), (1,)),  # kernel TLS
    ],
)
def test_only_listed_socket_options_can_be_used(
    call: str, level: int, allowed: tuple[int, ...], refused: tuple[int, ...]
) -> None:
    program = seccomp.build_filters()[1]
    number = number_of(call)
    for option, upper in itertools.product((*allowed, *refused, 999), (0, 1 << 32)):
        result = _decide(program, number, 3, level | upper, option | upper, 0, 0, 0)
        assert result == (0x7FFF0000 if option in allowed else 0x50000 | errno.ENOPROTOOPT), option
