#define _GNU_SOURCE
#include "groups.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "../state.h"

/* More than twice the number of processes that a sandbox can have (PROCESSES_MAX in
 * prism_contract/limits.py). Each process can keep two groups in the table: its own, and one whose
 * other processes have ended. */
#define GROUPS_MAX 70000
/* Ended groups are removed when the table has doubled since the last cleanup, but not before it has
 * this many entries. */
#define CLEAN_MIN 64

static struct group {
    pid_t id;
    int exec;
} groups[GROUPS_MAX];
static int count, clean_at = CLEAN_MIN;

bool sees_new_groups;

static struct group *find_group(pid_t id)
{
    for (int i = count - 1; i >= 0; i--)
        if (groups[i].id == id)
            return &groups[i];
    return NULL;
}

static bool exists(pid_t pid)
{
    return kill(pid, 0) == 0 || errno != ESRCH;
}

static void remove_ended_groups(void)
{
    int left = 0;
    for (int i = 0; i < count; i++)
        /* A process with the same number may be about to create its group. */
        if (exists(-groups[i].id) || exists(groups[i].id))
            groups[left++] = groups[i];
    count = left;
    clean_at = 2 * count < CLEAN_MIN ? CLEAN_MIN : 2 * count;
}

/* Record that a group belongs to an exec, or to none (-1). Returns 0 or an errno. */
static int set_owner(pid_t id, int exec)
{
    struct group *known = find_group(id);
    if (known && exec >= 0)
        known->exec = exec;
    else if (known)
        *known = groups[--count];
    if (known || exec < 0)
        return 0;
    if (count >= clean_at || count == GROUPS_MAX)
        remove_ended_groups();
    if (count == GROUPS_MAX)
        return EAGAIN;
    groups[count++] = (struct group){id, exec};
    return 0;
}

void add_first_group(int exec, pid_t group)
{
    set_owner(group, exec);
}

/* Record that the group `id`, which a process is about to create, belongs to the exec of this process. */
static int inherit_owner(pid_t pid, pid_t id)
{
    pid_t group = getpgid(pid);
    /* The process has ended. Its group may still have other processes, so it must keep its
     * owner. */
    if (group < 0)
        return 0;
    struct group *current = find_group(group);
    return set_owner(id, current ? current->exec : -1);
}

/* Return the pid of a thread's process, or -1 if the thread has ended or memory is exhausted. */
static pid_t process_of(pid_t thread)
{
    char path[64], text[512];
    int process = -1;
    /* Usually this is the main thread, whose id is the pid. */
    if (syscall(SYS_tgkill, thread, thread, 0) == 0)
        return thread;
    snprintf(path, sizeof path, "/proc/%d/status", (int)thread);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    ssize_t length = fd < 0 ? 0 : read(fd, text, sizeof text - 1);
    if (fd >= 0)
        close(fd);
    text[length > 0 ? length : 0] = 0;
    const char *found = strstr(text, "\nTgid:");
    return found && sscanf(found, " Tgid: %d", &process) == 1 ? process : -1;
}

int follow_new_session(pid_t thread)
{
    pid_t process = process_of(thread);
    if (process < 0)
        return EAGAIN;
    struct group *known = find_group(process);
    /* The first process of an exec begins with this call. */
    if (known && execs[known->exec].pid == process)
        return 0;
    return inherit_owner(process, process);
}

int follow_new_group(pid_t thread, pid_t pid, pid_t group)
{
    pid_t process = pid ? pid : process_of(thread);
    if (pid == 0 && process < 0)
        return EAGAIN;
    /* Without a new group, or for a process of another session, there is nothing to record: a session
     * belongs to one exec, and the kernel refuses the call. */
    if (process <= 1 || (group && group != process) || getsid(process) != getsid(thread))
        return 0;
    return inherit_owner(process, process);
}

void kill_groups(int exec)
{
    /* A process may just be moving to a new group, and so be missed in both. Other processes cannot
     * begin to do so meanwhile, because they would wait for the supervisor. */
    for (int round = 0; round < 2; round++)
        for (int i = 0; i < count; i++)
            if (groups[i].exec == exec)
                kill(-groups[i].id, SIGKILL);
}

void forget_groups(int exec)
{
    int left = 0;
    for (int i = 0; i < count; i++)
        if (groups[i].exec != exec)
            groups[left++] = groups[i];
    count = left;
}
