#define _GNU_SOURCE
#include "programs.h"

#include <dirent.h>
#include <fcntl.h>
#include <linux/limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/msg.h>
#include <sys/sem.h>
#include <sys/shm.h>
#include <sys/wait.h>
#include <unistd.h>

#include "state.h"
#include "vm/init.h"

/* The list must fit into the smallest ring. */
#define LIST_BYTES_MAX (RING_BYTES_MIN / 2)
/* The supervisor reads /dev itself, so programs must not be able to make that slow. */
#define DEV_ENTRIES_MAX 1024
/* A message shows no more objects than this. */
#define OBJECTS_MAX 16
/* How many milliseconds a list waits in all for processes that are about to execute a program. */
#define WAITS_MAX 1000
/* A flag in /proc/PID/stat: the process has forked, but not executed a program. */
#define PF_FORKNOEXEC 0x40

struct process {
    int parent, session;
    ssize_t length;
    char argv[LIST_ARGV_BYTES + 1];
    bool is_starting; /* its arguments are probably not those of its program yet */
};

/* The names in /dev at the start of the sandbox, except for devices. Each stands between slashes. */
static char first_names[4096] = "/";

/* Read the beginning of a file in /proc/PID, and append a NUL. Returns the length, or -1. */
static ssize_t read_proc(const char *pid, const char *name, char *text, size_t size)
{
    char path[64];
    snprintf(path, sizeof path, "/proc/%.20s/%.20s", pid, name);
    int fd = open(path, O_RDONLY | O_CLOEXEC | O_NONBLOCK);
    ssize_t length = fd < 0 ? -1 : read(fd, text, size - 1);
    if (fd >= 0)
        close(fd);
    text[length > 0 ? length : 0] = 0;
    return length;
}

static bool is_exec(pid_t pid)
{
    for (int i = 0; i < EXECS_MAX; i++)
        if (execs[i].used && execs[i].pid == pid)
            return true;
    return false;
}

static bool is_device(const struct dirent *entry)
{
    return entry->d_type == DT_CHR || entry->d_type == DT_BLK;
}

void remember_dev(void)
{
    size_t length = 1;
    DIR *directory = opendir("/dev");
    for (struct dirent *entry; directory && (entry = readdir(directory));)
        if (!is_device(entry) && length + strlen(entry->d_name) + 2 <= sizeof first_names)
            length += (size_t)sprintf(first_names + length, "%s/", entry->d_name);
    if (directory)
        closedir(directory);
}

/* Count an object in memory, and write its line of EXEC_LIST if that is wanted. Returns 1. */
static int add_object(bool prints, const char *prefix, const char *name)
{
    char text[NAME_MAX + 8];
    if (prints) {
        snprintf(text, sizeof text, "%s%s", prefix, name);
        printf("object ");
        for (const char *next = text; *next; next++)
            printf("%02x", (unsigned char)*next);
        putchar('\n');
    }
    return 1;
}

/* Count the new files in /dev, and the kinds of System V IPC that are in use. */
static int find_objects(bool prints)
{
    char name[NAME_MAX + 3];
    struct shm_info memory = {0};
    struct seminfo semaphores = {0};
    struct msginfo queues = {0};
    int count = 0, entries = 0;
    if (shmctl(0, SHM_INFO, (struct shmid_ds *)&memory) >= 0 && memory.used_ids > 0)
        count += add_object(prints, "System V ", "shared memory");
    if (semctl(0, 0, SEM_INFO, &semaphores) >= 0 && semaphores.semusz > 0)
        count += add_object(prints, "System V ", "semaphores");
    if (msgctl(0, MSG_INFO, (struct msqid_ds *)&queues) >= 0 && queues.msgpool > 0)
        count += add_object(prints, "System V ", "message queues");
    DIR *directory = opendir("/dev");
    for (struct dirent *entry; directory && count < OBJECTS_MAX && (entry = readdir(directory));) {
        if (++entries > DEV_ENTRIES_MAX) {
            count += add_object(prints, "files in ", "/dev");
            break;
        }
        snprintf(name, sizeof name, "/%s/", entry->d_name);
        if (!is_device(entry) && !strstr(first_names, name))
            count += add_object(prints, "/dev/", entry->d_name);
    }
    if (directory)
        closedir(directory);
    return count;
}

bool has_objects(void)
{
    return find_objects(false) > 0;
}

bool has_orphans(void)
{
    char children[256], *next = children;
    if (waitid(P_ALL, 0, &(siginfo_t){0}, WEXITED | WNOHANG | WNOWAIT) != 0)
        return false;
    ssize_t length = read_proc("1", "task/1/children", children, sizeof children);
    /* An init system adopts the orphans itself. */
    for (pid_t pid; (pid = (pid_t)strtol(next, &next, 10)) > 0;)
        if (!is_exec(pid) || is_init(pid))
            return true;
    return length <= 0 || length == sizeof children - 1;
}

void list_directory(const char *path)
{
    ssize_t total = 0;
    DIR *directory = opendir(path);
    for (struct dirent *entry; directory && total < LIST_BYTES_MAX && (entry = readdir(directory));)
        if (strcmp(entry->d_name, ".") != 0 && strcmp(entry->d_name, "..") != 0)
            total += printf("%s%c", entry->d_name, 0);
    _exit(fflush(stdout) != 0 || !directory);
}

/* Returns false if the process has ended, or is no program of the sandbox but a copy of `own`. */
static bool read_process(const char *pid, const struct process *own, struct process *process)
{
    char stat[512], *name, *end, state;
    unsigned long flags, user_ticks, system_ticks;
    /* Sessions up to 1 have the threads of the kernel, and the helpers of the supervisor. */
    if (read_proc(pid, "stat", stat, sizeof stat) <= 0 || !(name = strchr(stat, '(')) ||
        !(end = strrchr(name, ')')) ||
        sscanf(end + 1, " %c %d %*d %d %*s %*s %lu %*s %*s %*s %*s %lu %lu", &state, &process->parent,
               &process->session, &flags, &user_ticks, &system_ticks) != 6 ||
        state == 'Z' || process->session <= 1)
        return false;
    /* As after `server &`, until the copy of the shell has had a CPU. */
    process->is_starting =
        flags & PF_FORKNOEXEC && (state == 'R' || state == 'D') && user_ticks + system_ticks <= 1;
    process->length = read_proc(pid, "cmdline", process->argv, sizeof process->argv);
    if (process->length <= 0) { /* it is in the middle of execve or exit */
        process->is_starting = true;
        process->length =
            snprintf(process->argv, sizeof process->argv, "%.*s", (int)(end - name - 1) & 63, name + 1);
    }
    return process->length != own->length || memcmp(process->argv, own->argv, (size_t)own->length) != 0;
}

void list_processes(void)
{
    struct process own, process;
    ssize_t total = 0;
    int waits = 0;
    own.length = read_proc("self", "cmdline", own.argv, sizeof own.argv);
    find_objects(true);
    DIR *directory = opendir("/proc");
    for (struct dirent *entry; directory && total < LIST_BYTES_MAX && (entry = readdir(directory));) {
        int pid = atoi(entry->d_name);
        bool found = pid > 1 && read_process(entry->d_name, &own, &process);
        for (; found && process.is_starting && waits < WAITS_MAX; waits++) {
            usleep(1000);
            found = read_process(entry->d_name, &own, &process);
        }
        if (!found)
            continue;
        total += printf("%d %d %d ", pid, process.parent, process.session) + 2 * process.length + 1;
        for (ssize_t i = 0; i < process.length; i++)
            printf("%02x", (unsigned char)process.argv[i]);
        putchar('\n');
    }
    _exit(fflush(stdout) != 0 || !directory || total >= LIST_BYTES_MAX);
}
