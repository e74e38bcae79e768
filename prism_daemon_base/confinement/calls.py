"""Groups of system calls, from which each kind of helper makes its list."""

import errno
import fcntl
import socket
import termios
from collections.abc import Iterable
from typing import Final, TypeAlias

from prism_daemon_base.seccomp import ERRNO, Builder, Rule

Calls: TypeAlias = tuple[Rule, ...]

#: The size of a BPF instruction.
INSTRUCTION_BYTES: Final = 8
#: SCMP_CMP_MASKED_EQ of libseccomp.
_MASKED_EQUAL: Final = 7
#: The kernel ignores the other bits of an `int`.
_INT_MASK: Final = 0xFFFF_FFFF
#: All bits of a pointer count.
_POINTER_MASK: Final = (1 << 64) - 1
#: The type of a socket, without its flags.
_SOCKET_TYPE_MASK: Final = 0xF
#: The flags of `clone` for new namespaces.
_CLONE_NAMESPACES: Final = 0x7E02_0000
#: The flag of `clone` for a thread.
_CLONE_THREAD: Final = 0x1_0000
#: Python lacks this command of `fcntl` if it was built for an old Linux.
_F_SETPIPE_SZ: Final = 1031
#: The flag of `sendto` and `sendmsg` for TCP Fast Open.
_MSG_FASTOPEN: Final = 0x2000_0000


def named(names: str) -> Calls:
    """Allow calls with any arguments. White space separates their names."""
    return tuple(Rule(name, None) for name in names.split())


def when(call: str, argument: int, *values: int, mask: int = _INT_MASK) -> Calls:
    """Allow a call if the argument with an index has one of some values."""
    return tuple(Rule(call, None, ((argument, _MASKED_EQUAL, mask, it),)) for it in values)


def with_arguments(call: str, first: int, *values: int) -> Calls:
    """Allow a call if its arguments have these values, from the index `first` on."""
    conditions = ((at, _MASKED_EQUAL, _INT_MASK, it) for at, it in enumerate(values, first))
    return (Rule(call, None, tuple(conditions)),)


def new_sockets(family: int, kind: int, call: str = "socket") -> Calls:
    """Allow sockets of one family and type, with the default protocol."""
    conditions = (
        (0, _MASKED_EQUAL, _INT_MASK, family),
        (1, _MASKED_EQUAL, _SOCKET_TYPE_MASK, kind),
        (2, _MASKED_EQUAL, _INT_MASK, 0),
    )
    return (Rule(call, None, conditions),)


#: All helpers have these: memory, time, locks, and descriptors that are open.
_BASIC: Final = named("""
    brk clock_gettime close exit exit_group futex getpid getrandom gettid gettimeofday lseek
    mmap mprotect mremap munmap pread64 read restart_syscall rt_sigaction rt_sigprocmask
    rt_sigreturn sigaltstack write
""")
#: Advice from 32 on is not for ordinary programs: with a capability, it takes memory offline.
_ADVICE: Final = when("madvise", 2, 0, mask=_INT_MASK & ~31)
#: The C library implements `fstat` with a call that also takes paths.
STATUS: Final = named("fstat newfstatat")
#: Wait for descriptors, and for a time.
WAITING: Final = named("""
    clock_nanosleep epoll_create1 epoll_ctl epoll_pwait epoll_wait eventfd2 nanosleep poll ppoll
    pselect6 sched_yield select
""")
#: Use sockets that are open, except to send. The options are those that asyncio and Prism set.
_RECEIVING: Final = (
    *named("accept4 getpeername getsockname getsockopt recvfrom recvmsg shutdown"),
    *with_arguments("setsockopt", 1, socket.SOL_SOCKET, socket.SO_KEEPALIVE),
    *with_arguments("setsockopt", 1, socket.SOL_SOCKET, socket.SO_LINGER),
    *with_arguments("setsockopt", 1, socket.SOL_SOCKET, socket.SO_RCVBUF),
    *with_arguments("setsockopt", 1, socket.SOL_SOCKET, socket.SO_RCVLOWAT),
    *with_arguments("setsockopt", 1, socket.SOL_SOCKET, socket.SO_SNDBUF),
    *with_arguments("setsockopt", 1, socket.IPPROTO_TCP, socket.TCP_KEEPIDLE),
    *with_arguments("setsockopt", 1, socket.IPPROTO_TCP, socket.TCP_NODELAY),
    *when("ioctl", 1, termios.FIONBIO),
)
#: Use sockets that are open. With TCP Fast Open, a send would make a new connection to any address.
SOCKETS: Final = (
    *_RECEIVING,
    *when("sendmsg", 2, 0, mask=_MSG_FASTOPEN),
    *when("sendto", 3, 0, mask=_MSG_FASTOPEN),
)
#: Send only to the peer of a socket. With an address, UDP would reach any host.
CONNECTED_SOCKETS: Final = (*_RECEIVING, *when("sendto", 4, 0, mask=_POINTER_MASK))
#: Open and read files, and import modules. `F_SETOWN` is missing, because it sends signals.
READING: Final = (
    *STATUS,
    *named("""
        access dup dup2 dup3 faccessat faccessat2 fadvise64 fstatfs getcwd getdents64 getegid
        geteuid getgid getrusage getuid lstat open openat preadv preadv2 readlink readlinkat readv
        sched_getaffinity stat statfs statx sysinfo uname writev
    """),
    *when("fcntl", 1, fcntl.F_GETFD, fcntl.F_SETFD, fcntl.F_GETFL, fcntl.F_SETFL),
    *when("fcntl", 1, fcntl.F_DUPFD_CLOEXEC, fcntl.F_GETLK, fcntl.F_SETLK, _F_SETPIPE_SZ),
    *when("ioctl", 1, termios.FIOCLEX, termios.FIONCLEX),
    *when("prlimit64", 0, 0),
)
#: Change files. No helper may create a symbolic link, because its daemon could follow it.
WRITING: Final = named("""
    fallocate fdatasync fsync ftruncate mkdir mkdirat pwrite64 rename renameat rmdir unlink unlinkat
""")
#: A filter cannot read the flags of `clone3`. After ENOSYS, the C library uses `clone`.
THREADS: Final = (
    Rule("clone3", errno.ENOSYS),
    *when("clone", 0, _CLONE_THREAD, mask=_CLONE_THREAD | _CLONE_NAMESPACES),
    *named("getcpu rseq set_robust_list"),
)
#: Start threads, and processes that are confined in the same way.
PROCESSES: Final = (
    *THREADS,
    *when("clone", 0, 0, mask=_CLONE_THREAD | _CLONE_NAMESPACES),
    *named("pipe2 vfork wait4"),
)


def build_filter(calls: Iterable[Rule]) -> bytes:
    """Return a BPF program with which all but these and the basic calls fail with EPERM.

    Raises:
        SeccompError: libseccomp is missing or failed.
    """
    builder = Builder(ERRNO | errno.EPERM)
    for rule in dict.fromkeys((*_BASIC, *_ADVICE, *calls)):
        builder.add(rule)
    return builder.export()
