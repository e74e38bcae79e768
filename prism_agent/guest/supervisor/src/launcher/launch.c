#define _GNU_SOURCE
#include "launch.h"

#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <sched.h>
#include <stdio.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

int launch_failed(const char *what)
{
    fprintf(stderr, "prism-launch: %s: %s\n", what, strerror(errno));
    return 1;
}

int become_root(int users)
{
    return setns(users, CLONE_NEWUSER) != 0 || setgroups(0, NULL) != 0 || setresgid(0, 0, 0) != 0 ||
                   setresuid(0, 0, 0) != 0
               ? launch_failed("enter the user namespace")
               : 0;
}

int write_value(const char *path, const char *text)
{
    int fd = open(path, O_WRONLY | O_CLOEXEC);
    if (fd < 0)
        return -1;
    ssize_t done = write(fd, text, strlen(text));
    close(fd);
    return done < 0 ? -1 : 0;
}

static int set_limit(int resource, rlim_t value)
{
    struct rlimit limit = {value, value};
    return setrlimit(resource, &limit);
}

/* A process without CAP_SYS_RESOURCE keeps its hard limit if that is lower. */
static int set_open_files_max(rlim_t wanted)
{
    struct rlimit now;
    if (set_limit(RLIMIT_NOFILE, wanted) == 0)
        return 0;
    return getrlimit(RLIMIT_NOFILE, &now) != 0 ? -1 : set_limit(RLIMIT_NOFILE, now.rlim_max);
}

int prepare_process(rlim_t open_files, int cgroups, char *const *procs_files)
{
    setsid();
    umask(022);
    if (chdir("/") != 0)
        return launch_failed("/");
    for (int i = 0; i < cgroups; i++)
        if (write_value(procs_files[i], "0") != 0)
            return launch_failed(procs_files[i]);
    /* If the machine runs out of memory, the kernel kills sandboxes before the agent and the
     * control plane. See OOM_SCORE in linux/project_processes.py. */
    if (write_value("/proc/self/oom_score_adj", "1000") != 0 && errno != EACCES)
        return launch_failed("oom_score_adj");
    /* Core dumps can contain secrets. If the machine pipes them to a program, the kernel ignores a
     * limit of 0, but honours a limit of 1 byte. */
    if ((set_limit(RLIMIT_CORE, 1) != 0 && set_limit(RLIMIT_CORE, 0) != 0) ||
        set_open_files_max(open_files) != 0)
        return launch_failed("setrlimit");
    return 0;
}
