#define _GNU_SOURCE
#include "limits.h"

#include <sys/resource.h>

#include "view/cgroup_view.h"
#include "view/file_thread.h"
#include "state.h"

/* The soft limit of open files with which programs start, if the hard limit is higher. Programs can
 * raise it. Some programs close all descriptors up to this number before they start another
 * program, which takes a millisecond. */
#define OPEN_FILES_SOFT 16384
/* Processes that the cgroup allows in addition to the sandbox's limit, as in linux/cgroups.py. */
#define OVERHEAD_PROCESSES 2
#define RESERVED_PROCESSES 32
/* An exec may use the reserve if fewer than this many processes are free, which is what a shell
 * with some programs needs. With a low limit, the threshold is half of the limit. */
#define FREE_PROCESSES_MIN 16

/* The niceness of an exec that may use the reserve. Otherwise it would wait for its turn among all the
 * other processes. The supervisor's own is -20 (launcher/create.c). */
#define RESERVE_NICENESS -15

/* The limits that choose_limits() has chosen. */
static struct rlimit open_files, processes;
static int niceness;

/* Return how many processes an exec can start. Normally this is the sandbox's limit. After a fork
 * bomb, only the cgroup limits the exec, so that the owner can investigate and clean up. */
static rlim_t find_processes_max(void)
{
    int64_t max = read_pids("max"), current = read_pids("current") - has_file_thread;
    int64_t own = max - OVERHEAD_PROCESSES - RESERVED_PROCESSES;
    int64_t free_min = own / 2 < FREE_PROCESSES_MIN ? own / 2 : FREE_PROCESSES_MIN;
    if (own <= 0 || current < 0)
        return RLIM_INFINITY;
    if (own - current >= free_min)
        return (rlim_t)own;
    niceness = RESERVE_NICENESS;
    return RLIM_INFINITY;
}

void choose_limits(void)
{
    open_files.rlim_cur = open_files_max < OPEN_FILES_SOFT ? open_files_max : OPEN_FILES_SOFT;
    open_files.rlim_max = open_files_max;
    /* The kernel counts this limit per user and namespace. Without a cgroup it is the only one. In
     * gVisor there is none. */
    processes.rlim_cur = processes.rlim_max = processes_max > 0 ? processes_max : RLIM_INFINITY;
    niceness = 0;
    if (processes_max == 0 && !shared_directory && !in_machine)
        processes.rlim_cur = find_processes_max();
}

static void set_limit(int resource, struct rlimit limit)
{
    struct rlimit now;
    /* Only the host's root can raise a hard limit. */
    if (getrlimit(resource, &now) == 0 && limit.rlim_max > now.rlim_max)
        limit.rlim_max = now.rlim_max;
    if (limit.rlim_cur > limit.rlim_max)
        limit.rlim_cur = limit.rlim_max;
    setrlimit(resource, &limit);
}

void apply_limits(void)
{
    set_limit(RLIMIT_NOFILE, open_files);
    set_limit(RLIMIT_NPROC, processes);
    /* Fails if the supervisor has no higher priority. Programs cannot raise theirs. */
    setpriority(PRIO_PROCESS, 0, niceness);
}
