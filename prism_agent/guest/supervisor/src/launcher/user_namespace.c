#define _GNU_SOURCE
#include "user_namespace.h"

#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <linux/securebits.h>
#include <sched.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include "launch.h"

/* Additional id ranges that all sandboxes share. Each line has the first id inside, the first id on
 * the host, and the count. With these ranges, files can belong to users of Windows or a directory
 * service. The same as _SHARED in runtime/id_ranges.py. */
#define SHARED_IDS "65536 2147483648 2147418112\n4294901760 4294901760 65535\n"

static int write_map(pid_t pid, const char *name, uid_t first, const char *more)
{
    char path[64], line[128];
    snprintf(path, sizeof path, "/proc/%d/%s", pid, name);
    int length = snprintf(line, sizeof line, "0 %u %u\n%s", first, IDS_PER_SANDBOX, more);
    int fd = open(path, O_WRONLY | O_CLOEXEC);
    if (fd < 0)
        return -1;
    ssize_t done = write(fd, line, (size_t)length);
    int error = errno;
    close(fd);
    errno = error;
    return done == length ? 0 : -1;
}

/* Change the effective user id, and keep all capabilities. */
static int act_as(uid_t user)
{
    int bits = prctl(PR_GET_SECUREBITS, 0, 0, 0, 0);
    if (user == geteuid())
        return 0;
    return bits < 0 || prctl(PR_SET_SECUREBITS, bits | SECBIT_NO_SETUID_FIXUP, 0, 0, 0) != 0 ||
                   seteuid(user) != 0
               ? -1
               : prctl(PR_SET_SECUREBITS, bits, 0, 0, 0);
}

/* `more` has additional lines for the maps of user and group ids. The kernel counts all inotify
 * queues and watches, queued signals, message queues and locked memory of the namespace against the
 * limits of its `owner`. If the owner were the host's root, one sandbox could exhaust these limits
 * for the host and all other sandboxes. */
static int make_namespace(uid_t first, const char *more, uid_t owner)
{
    uid_t own = geteuid();
    pid_t parent = getpid();
    char path[64];
    int namespace = -1, error = 0;
    if (act_as(owner) != 0)
        return -1;
    /* Only a process outside the namespace can map a range of ids. So another process creates it,
     * and ends when the namespace is open. */
    pid_t pid = (pid_t)syscall(SYS_clone, CLONE_NEWUSER | SIGCHLD, NULL, NULL, NULL, NULL);
    if (pid == 0) {
        /* The agent can kill the parent at any time. */
        if (prctl(PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0) == 0 && getppid() == parent)
            pause();
        _exit(1);
    }
    if (pid < 0)
        return -1;
    snprintf(path, sizeof path, "/proc/%d/ns/user", pid);
    if (act_as(own) != 0 || write_map(pid, "uid_map", first, more) != 0 ||
        write_map(pid, "gid_map", first, more) != 0 ||
        (namespace = open(path, O_RDONLY | O_CLOEXEC)) < 0)
        error = errno;
    kill(pid, SIGKILL);
    while (waitpid(pid, NULL, 0) < 0 && errno == EINTR)
        ;
    errno = error;
    return namespace;
}

int make_user_namespace(uid_t first)
{
    /* An agent in a user namespace of its own has no further ids. */
    if (first == 1)
        return make_namespace(first, "", geteuid());
    /* A process of the owner outside the namespace has all capabilities in it. So the owner must
     * not be the sandbox's root, because file calls run as that user. */
    return make_namespace(first, SHARED_IDS, first + IDS_PER_SANDBOX - 1);
}

int forbid_shared_users(void)
{
    /* The kernel limits pipes and other resources per real user id, and one sandbox must not
     * exhaust the limit of an id that other sandboxes share. The first argument is the new real id,
     * or -1 to keep it. */
    struct sock_filter program[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_setuid, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_setreuid, 1, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_setresuid, 0, 4),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args[0])),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, (uid_t)-1, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JGE | BPF_K, IDS_PER_SANDBOX, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | EINVAL),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog filter = {sizeof program / sizeof *program, program};
    return prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter, 0, 0);
}

int execute_as_sandbox_root(int argc, char **argv)
{
    char agent[32];
    snprintf(agent, sizeof agent, "%u 0 1\n", IDS_PER_SANDBOX);
    if (argc < 3)
        return 2;
    int users = make_namespace(1, agent, geteuid());
    if (users < 0 || setns(users, CLONE_NEWUSER) != 0 || setgroups(0, NULL) != 0 ||
        setresgid(0, 0, 0) != 0 || setresuid(0, 0, 0) != 0 || close(users) != 0)
        return launch_failed("become root of the sandboxes");
    if (unshare(CLONE_NEWNS) != 0 || mount(NULL, "/", NULL, MS_REC | MS_SLAVE, NULL) != 0)
        return launch_failed("create a mount namespace");
    execvp(argv[2], &argv[2]);
    return launch_failed(argv[2]);
}
