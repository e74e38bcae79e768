"""Builds the system call filters of a sandbox.

There are two filters, and a system call must pass both. The first one is a list of allowed calls.
All other calls fail with ENOSYS, or with EPERM where programs expect that error. The second filter
checks the arguments of allowed calls, and begins with `socket_rules.py`. `ioctls.py` adds a filter
for the requests of `ioctl`.

The list follows Docker's default profile, without its rules for additional capabilities. Calls that
affect the whole machine are not available: asynchronous I/O (`io_setup`, since all processes of the
machine share the limit fs.aio-max-nr) and `sync`, which does nothing.
"""

import errno
from collections.abc import Container, Iterable, Iterator
from typing import Final

from prism_agent.linux import socket_rules
from prism_daemon_base.seccomp import ALLOW, ERRNO, Builder, Rule

#: SCMP_CMP_EQ: the argument has a value.
_EQ: Final = 4
#: SCMP_CMP_MASKED_EQ: some bits of the argument have a value.
_MASKED_EQ: Final = 7

_ALLOWED_TEXT: Final = """
accept accept4 access adjtimex alarm arch_prctl bind brk cachestat capget capset chdir chmod chown
chown32 chroot clock_adjtime clock_getres clock_gettime clock_nanosleep clone close close_range
connect copy_file_range creat dup dup2 dup3 epoll_create epoll_create1 epoll_ctl epoll_ctl_old
epoll_pwait epoll_pwait2 epoll_wait epoll_wait_old eventfd eventfd2 execve execveat exit exit_group
faccessat faccessat2 fadvise64 fallocate fchdir fchmod fchmodat fchmodat2 fchown fchownat fcntl
fdatasync fgetxattr flistxattr flock fork fremovexattr fsetxattr fstat fstatfs fsync ftruncate futex
futex_requeue futex_wait futex_waitv futex_wake futimesat get_mempolicy get_robust_list
get_thread_area getcpu getcwd getdents getdents64 getegid geteuid getgid getgroups getitimer
getpeername getpgid getpgrp getpid getppid getpriority getrandom getresgid getresuid getrlimit
getrusage getsid getsockname getsockopt gettid gettimeofday getuid getxattr inotify_add_watch
inotify_init inotify_init1 inotify_rm_watch ioctl ioprio_get ioprio_set kill landlock_add_rule
landlock_create_ruleset landlock_restrict_self lchown lgetxattr link linkat listen listxattr
llistxattr lremovexattr lseek lsetxattr lstat madvise map_shadow_stack mbind membarrier memfd_create
mincore mkdir mkdirat mknod mknodat mlock mlock2 mlockall mmap modify_ldt mprotect mq_getsetattr
mq_notify mq_open mq_timedreceive mq_timedsend mq_unlink mremap mseal msgctl msgget msgrcv msgsnd
msync munlock munlockall munmap name_to_handle_at nanosleep newfstatat open openat openat2 pause
pidfd_open pidfd_send_signal pipe pipe2 pkey_alloc pkey_free pkey_mprotect poll ppoll prctl pread64
preadv preadv2 prlimit64 process_mrelease process_vm_readv process_vm_writev pselect6 ptrace
pwrite64 pwritev pwritev2 read readahead readlink readlinkat readv recvfrom recvmmsg recvmsg
remap_file_pages removexattr rename renameat renameat2 restart_syscall rmdir rseq rt_sigaction
rt_sigpending rt_sigprocmask rt_sigqueueinfo rt_sigreturn rt_sigsuspend rt_sigtimedwait
rt_tgsigqueueinfo sched_get_priority_max sched_get_priority_min sched_getaffinity sched_getattr
sched_getparam sched_getscheduler sched_rr_get_interval sched_setaffinity sched_setattr
sched_setparam sched_setscheduler sched_yield seccomp select semctl semget semop semtimedop sendfile
sendmmsg sendmsg sendto set_mempolicy set_mempolicy_home_node set_robust_list set_thread_area
set_tid_address setfsgid setfsuid setgid setgroups setitimer setpgid setpriority setregid setresgid
setresuid setreuid setrlimit setsid setsockopt setuid setxattr shmat shmctl shmdt shmget shutdown
sigaltstack signalfd signalfd4 socket socketpair splice stat statfs statx symlink symlinkat sync
sync_file_range syncfs sysinfo tee tgkill time timer_create timer_delete timer_getoverrun
timer_gettime timer_settime timerfd_create timerfd_gettime timerfd_settime times tkill truncate
umask uname unlink unlinkat utime utimensat utimes vfork vmsplice wait4 waitid waitpid write writev
"""
ALLOWED: Final = tuple(_ALLOWED_TEXT.split())

#: Calls that fail with EPERM, because programs expect and handle that error.
_FORBIDDEN_TEXT: Final = """
acct add_key bpf clock_settime delete_module fanotify_init finit_module fsconfig fsmount
fsopen fspick init_module io_uring_enter io_uring_register io_uring_setup ioperm iopl kcmp
kexec_file_load kexec_load keyctl lookup_dcookie mount mount_setattr move_mount move_pages
migrate_pages nfsservctl open_by_handle_at open_tree perf_event_open pidfd_getfd pivot_root
process_madvise quotactl quotactl_fd reboot request_key setdomainname sethostname setns
settimeofday swapoff swapon syslog umount umount2 unshare uselib userfaultfd vhangup
"""
FORBIDDEN: Final = tuple(_FORBIDDEN_TEXT.split())

#: Allowed arguments of `personality`. Other values switch off security features. Debuggers use
#: 0x40000, which gives a program the same addresses each time.
_PERSONALITIES: Final = (0x0, 0x0008, 0x20000, 0x20008, 0x40000, 0xFFFFFFFF)
#: Flags of `clone` for new namespaces: mnt, cgroup, uts, ipc, user, pid, net.
_NAMESPACE_FLAGS: Final = (
    0x00020000, 0x02000000, 0x04000000, 0x08000000, 0x10000000, 0x20000000, 0x40000000,
)  # fmt: skip
#: From <linux/stat.h>.
_S_IFMT: Final = 0o170000
_S_IFCHR: Final = 0o020000
_S_IFBLK: Final = 0o060000
#: The value of `which` with which setpriority selects all processes of a user.
_PRIO_USER: Final = 2
#: The same for ioprio_set.
_IOPRIO_WHO_USER: Final = 3
#: Calls that change the limits of a process, or how it is scheduled, with the index of the argument
#: for its pid.
_SUPERVISOR_CALLS: Final = {
    "ioprio_set": 1,
    "prlimit64": 0,
    "sched_setaffinity": 0,
    "sched_setattr": 0,
    "sched_setparam": 0,
    "sched_setscheduler": 0,
    "setpriority": 1,
}
#: SECCOMP_FILTER_FLAG_NEW_LISTENER of <linux/seccomp.h>.
_NEW_LISTENER: Final = 8
#: Answers as a kernel without the notifications of seccomp_unotify(2).
NO_NOTIFICATIONS: Final = Rule(
    "seccomp", errno.EINVAL, ((1, _MASKED_EQ, _NEW_LISTENER, _NEW_LISTENER),)
)


def _argument_rules() -> Iterator[Rule]:
    """Yield the rules that refuse allowed calls because of their arguments."""
    for flag in _NAMESPACE_FLAGS:
        yield Rule("clone", errno.EPERM, ((0, _MASKED_EQ, flag, flag),))
    for call, argument in (("mknod", 1), ("mknodat", 2)):
        for kind in (_S_IFCHR, _S_IFBLK):
            yield Rule(call, errno.EPERM, ((argument, _MASKED_EQ, _S_IFMT, kind),))
    # This call would flush all disks of the machine. `fsync` and `syncfs` flush the sandbox's own.
    yield Rule("sync", 0)
    # The supervisor (pid 1) has the user of the sandbox's root, who could take its CPU time away or
    # lower its limits. All later execs would inherit that.
    for call, argument in _SUPERVISOR_CALLS.items():
        yield Rule(call, errno.EPERM, ((argument, _MASKED_EQ, 0xFFFFFFFF, 1),))
    for call, which in (("setpriority", _PRIO_USER), ("ioprio_set", _IOPRIO_WHO_USER)):
        yield Rule(call, errno.EPERM, ((0, _MASKED_EQ, 0xFFFFFFFF, which),))


def build_filter(refused: Iterable[Rule]) -> bytes:
    """Return a filter that refuses some system calls, as a BPF program for the kernel.

    Raises:
        SeccompError: libseccomp is missing or failed.
    """
    builder = Builder(ALLOW)
    for rule in refused:
        builder.add(rule)
    return builder.export()


def build_ioctl_filter(kinds: Container[int]) -> bytes:
    """Return a filter that refuses `ioctl`, except for requests with these second-lowest bytes.

    Raises:
        SeccompError: libseccomp is missing or failed.
    """
    builder = Builder(ALLOW)
    for kind in range(256):
        if kind not in kinds:
            builder.add(Rule("ioctl", errno.ENOTTY, ((1, _MASKED_EQ, 0xFF00, kind << 8),)))
    return builder.export()


def build_filters() -> tuple[bytes, bytes]:
    """Return the two filters as BPF programs for the kernel.

    Raises:
        SeccompError: libseccomp is missing or failed.
    """
    names = Builder(ERRNO | errno.ENOSYS)
    for call in ALLOWED:
        names.add(Rule(call, None))
    for value in _PERSONALITIES:
        names.add(Rule("personality", None, ((0, _EQ, value, 0),)))
    for call in FORBIDDEN:
        names.add(Rule(call, errno.EPERM))
    arguments = Builder(ALLOW)
    for rule in _argument_rules():
        arguments.add(rule)
    return names.export(), socket_rules.build_rules() + arguments.export()
