#define _GNU_SOURCE
#include "gvisor.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/capability.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <signal.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

/* The same as in launcher/volumes.c. */
#define HELD "/dev/.held"

/* If the system call is `number`, skip `left` instructions, to the check of its first argument. */
#define IF_CALL(number, left) BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, number, left, 0)

/* Unlike Linux, gVisor delivers signals to PID 1 even if it has no handler for them, including
 * SIGKILL. So this filter makes system calls that signal PID 1 do nothing and report success. It
 * does the same for changes to PID 1's resource limits, which root in the sandbox could set so low
 * that no command can start any more.
 *
 * A filter cannot see which process a descriptor means. So pidfd_send_signal() does not exist, and
 * programs fall back to kill(). A file also sends a signal to its owner, which can be PID 1. That
 * must be a signal that the supervisor can block. */
static int ignore_signals_and_limits(void)
{
    struct sock_filter program[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_pidfd_send_signal, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | ENOSYS),

        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fcntl, 0, 7),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args[1])),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, F_SETSIG, 0, 4),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args[2])),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SIGKILL, 1, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SIGSTOP, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | EINVAL),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),

        IF_CALL(SYS_kill, 6),
        IF_CALL(SYS_tkill, 5),
        IF_CALL(SYS_tgkill, 4),
        IF_CALL(SYS_prlimit64, 3),
        IF_CALL(SYS_rt_sigqueueinfo, 2),
        IF_CALL(SYS_rt_tgsigqueueinfo, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, 1, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog filter = {sizeof program / sizeof *program, program};
    return prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter, 0, 0);
}

/* Call mount() for each path in the variables PREFIX_0, PREFIX_1, … If `target` is NULL, each path
 * is mounted on itself. */
static int mount_each(const char *prefix, const char *target, unsigned long flags)
{
    char name[32];
    for (int i = 0;; i++) {
        snprintf(name, sizeof name, "%s_%d", prefix, i);
        const char *path = getenv(name);
        if (!path)
            return 0;
        if (mount(path, target ? target : path, NULL, flags, NULL) != 0)
            return -1;
    }
}

/* gVisor treats the host's mounts as directories of one writable file system. It would let root
 * rename such a directory and put other files in its place, and it would keep new pipes of a
 * read-only mount in its own memory. So each host mount becomes a mount inside gVisor too. A new
 * mount inherits the flags of its parent mount, so the read-only flags are set last.
 * gVisor does not see the host's flags nosuid and noexec either. */
static int repeat_mounts(void)
{
    unsigned long remount = MS_REMOUNT | MS_BIND | MS_NOSUID;
    if (mount_each("MOUNT", NULL, MS_BIND) != 0 || mount_each("MOUNT", NULL, remount) != 0)
        return -1;
    if (mount_each("NO_EXEC", NULL, remount | MS_NOEXEC) != 0)
        return -1;
    return mount_each("READ_ONLY", NULL, remount | MS_RDONLY);
}

/* The gVisor version of hold_directories() in launcher/volumes.h. */
static int hold_directories(void)
{
    if (!getenv("HELD_0"))
        return 0;
    if (mkdir(HELD, 0755) != 0 || mount_each("HELD", HELD, MS_BIND) != 0)
        return -1;
    return mount("prism", HELD, "tmpfs", MS_RDONLY, "mode=755");
}

int protect_in_gvisor(const char *shared_directory)
{
    char program[256];
    ssize_t length = readlink("/proc/self/exe", program, sizeof program - 1);
    if (length < 0)
        return -1;
    program[length] = 0;
    if (umount2(shared_directory, MNT_DETACH) != 0 || remove(shared_directory) != 0 ||
        umount2(program, MNT_DETACH) != 0 || remove(program) != 0)
        return -1;
    /* gVisor mounts a tmpfs at an empty /tmp, but the files there belong on the sandbox's disk. */
    if ((umount2("/tmp", MNT_DETACH) != 0 && errno != EINVAL) || repeat_mounts() != 0 || hold_directories() != 0)
        return -1;
    /* Other programs never get the capability to mount. */
    return ignore_signals_and_limits() != 0 ? -1 : prctl(PR_CAPBSET_DROP, CAP_SYS_ADMIN, 0, 0, 0);
}

void block_signals_in_gvisor(void)
{
    /* The functions of the C library would leave out the signals that it reserves for threads. */
    uint64_t all = UINT64_MAX;
    syscall(SYS_rt_sigprocmask, SIG_SETMASK, &all, NULL, sizeof all);
}
