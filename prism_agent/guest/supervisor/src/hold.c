#define _GNU_SOURCE
#include "hold.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <linux/limits.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/random.h>
#include <sys/stat.h>
#include <unistd.h>

#include "connection.h"
#include "epoll.h"
#include "forward.h"
#include "input.h"
#include "output.h"
#include "requests.h"
#include "shared_directory.h"
#include "state.h"
#include "vm/agent.h"

#define HELD_RING ".held-ring"
#define HELD_STDIN ".held-in"
#define BOOT_ID "/proc/sys/kernel/random/boot_id"
#define NEW_BOOT_ID "/dev/.boot_id"
/* Time between two checks for the end of the hold. */
#define POLL_NS 2000000

static char line[PATH_MAX + 256];
/* Whether each exec had a FIFO for its stdin at the start of the hold. */
static bool has_fifo[EXECS_MAX];

bool is_hold_requested(void)
{
    return shared_directory && access("hold", F_OK) == 0;
}

/* ── open files ───────────────────────────────────────────────────────────────────────────── */

/* gVisor saves an open file as its path, and learns only at the next lookup that the node has moved
 * or removed the file. After that it refuses the checkpoint. Without the lookup, the resume would
 * fail, or open another file. */
static void look_up(const char *path)
{
    struct stat status;
    if (path[0] == '/' && lstat(path, &status) != 0) {
        /* Only the lookup counts. */
    }
}

static void list_link(FILE *list, const char *program, int directory, const char *name)
{
    ssize_t length = readlinkat(directory, name, line, PATH_MAX);
    if (length <= 0)
        return;
    line[length] = 0;
    look_up(line);
    fprintf(list, "%s\t%s\n", program, line);
}

static FILE *open_stream(int directory, const char *name)
{
    int fd = openat(directory, name, O_RDONLY | O_CLOEXEC | O_NONBLOCK);
    FILE *file = fd < 0 ? NULL : fdopen(fd, "r");
    if (!file)
        close_fd(&fd);
    return file;
}

static void list_mappings(FILE *list, const char *program, int process)
{
    static char last[sizeof line];
    FILE *maps = open_stream(process, "maps");
    last[0] = 0;
    while (maps && fgets(line, sizeof line, maps)) {
        char *path = strchr(line, '/');
        if (!path || strcmp(path, last) == 0)
            continue;
        strcpy(last, path);
        path[strcspn(path, "\n")] = 0;
        look_up(path);
        fprintf(list, "%s\t%s\n", program, path);
    }
    if (maps)
        fclose(maps);
}

static void list_process(FILE *list, int process)
{
    char program[32] = "";
    FILE *comm = open_stream(process, "comm");
    if (comm && fgets(program, sizeof program, comm))
        program[strcspn(program, "\t\n")] = 0;
    if (comm)
        fclose(comm);
    list_link(list, program, process, "cwd");
    list_mappings(list, program, process);
    int fds = openat(process, "fd", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    DIR *directory = fds < 0 ? NULL : fdopendir(fds);
    for (struct dirent *entry; directory && (entry = readdir(directory));)
        list_link(list, program, fds, entry->d_name);
    if (directory)
        closedir(directory);
}

static void list_open_files(void)
{
    FILE *paths = fopen("hold", "re");
    char *path = NULL;
    size_t size = 0;
    while (paths && getdelim(&path, &size, 0, paths) > 0)
        look_up(path);
    free(path);
    if (paths)
        fclose(paths);

    FILE *list = fopen("open", "we");
    DIR *proc = list ? opendir("/proc") : NULL;
    for (struct dirent *entry; proc && (entry = readdir(proc));) {
        int process = atoi(entry->d_name) > 1 ? openat(dirfd(proc), entry->d_name, O_PATH | O_CLOEXEC) : -1;
        if (process >= 0)
            list_process(list, process);
        close_fd(&process);
    }
    FILE *sockets = proc ? open_stream(dirfd(proc), "net/unix") : NULL;
    if (sockets) {
        fputc('\n', list);
        while (fgets(line, sizeof line, sockets))
            fputs(line, list);
        fclose(sockets);
    }
    if (proc)
        closedir(proc);
    if (list)
        fclose(list);
}

/* ── execs ────────────────────────────────────────────────────────────────────────────────── */

/* Return whether the stdin of an exec is empty, and can be opened again after the hold. */
static bool can_close_fifo(const struct exec *exec)
{
    struct pollfd waiting = {exec->fifo, POLLIN, 0};
    int fd = exec->fifo_writer < 0 ? -1 : open_shared(exec->number, HELD_STDIN, O_PATH);
    bool exists = fd >= 0;
    close_fd(&fd);
    return exists && poll(&waiting, 1, 0) == 0;
}

static void answer(int64_t error)
{
    FILE *file = fopen(".held", "we");
    if (!file)
        return;
    fwrite(&error, sizeof error, 1, file);
    for (struct exec *exec = execs; exec < execs + EXECS_MAX; exec++)
        if (exec->used) {
            struct saved_exec saved = {.number = exec->number, .has_input = has_fifo[exec - execs],
                                       .header = exec->header};
            fwrite(&saved, sizeof saved, 1, file);
        }
    if (fclose(file) == 0)
        rename(".held", "held");
}

static void open_again(struct exec *exec)
{
    /* The agent may have removed the ring of an exec whose background processes still write. */
    if ((exec->ring = open_shared(exec->number, HELD_RING, O_RDWR)) < 0)
        exec->ring = memfd_create("ring", MFD_CLOEXEC);
    exec->allocated = 0;
    write_header(exec);
    if (has_fifo[exec - execs])
        reopen_input(exec, HELD_STDIN);
    remove_shared(exec->number, HELD_RING);
    remove_shared(exec->number, HELD_STDIN);
}

/* ── the hold ─────────────────────────────────────────────────────────────────────────────── */

/* Return the open file `go`. */
static FILE *wait_for_end(void)
{
    for (;;) {
        /* In this order, because a checkpoint can come between any two calls. */
        bool is_over = lease_left_ns() == 0;
        FILE *go = fopen("go", "re");
        if (go)
            return go;
        if (is_over)
            exit(0);
        nanosleep(&(struct timespec){0, POLL_NS}, NULL);
    }
}

/* The kernel cannot change its boot ID, so a file is mounted over it. */
static void renew_boot_id(void)
{
    uint16_t id[8];
    unlink(NEW_BOOT_ID);
    int fd = open(NEW_BOOT_ID, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0444);
    if (fd >= 0 && getrandom(id, sizeof id, 0) == sizeof id) {
        dprintf(fd, "%04x%04x-%04x-4%03x-8%03x-%04x%04x%04x\n", id[0], id[1], id[2], id[3] >> 4,
                id[4] >> 4, id[5], id[6], id[7]);
        umount2(BOOT_ID, MNT_DETACH); /* in the copy of a copy */
        mount(NEW_BOOT_ID, BOOT_ID, NULL, MS_BIND, NULL);
    }
    close_fd(&fd);
    unlink(NEW_BOOT_ID);
}

static void go_on(uint64_t began_ns)
{
    char hostname[HOST_NAME_MAX + 1] = "";
    uint64_t paused_ns = 0;
    int end = HOLD_ABANDONED;
    FILE *go = wait_for_end();
    if (fscanf(go, "%" SCNu64 " %d %64s", &paused_ns, &end, hostname) == 3 &&
        sethostname(hostname, strlen(hostname)) != 0)
        perror("cannot set the hostname");
    fclose(go);
    unlink("go");
    uint64_t held_ns = now_ns(CLOCK_MONOTONIC) - began_ns;
    extend_timeouts(paused_ns + held_ns);
    /* A paused sandbox is frozen again, and its resume reports the whole pause. */
    known_pause_ns = paused_ns && end <= HOLD_RELEASED ? known_pause_ns + paused_ns + held_ns : 0;
    if (end == HOLD_RESUMED || end == HOLD_COPIED)
        lease_end_ns = 0;
    else if (end == HOLD_RELEASED && lease_end_ns)
        lease_end_ns += held_ns;
    if (end == HOLD_COPIED)
        renew_boot_id();
}

void hold(void)
{
    uint64_t began_ns = now_ns(CLOCK_MONOTONIC);
    int error = 0;
    drop_connection();
    for (int i = 0; i < EXECS_MAX; i++)
        if ((has_fifo[i] = execs[i].used && execs[i].fifo >= 0) && !can_close_fifo(&execs[i]))
            error = EINPROGRESS;
    if (!error) {
        abort_forwards();
        for (int i = 0; i < EXECS_MAX; i++)
            if (execs[i].used) {
                close_fd(&execs[i].ring);
                suspend_input(&execs[i]);
            }
        list_open_files();
    }
    answer(error);
    go_on(began_ns);
    for (int i = 0; i < EXECS_MAX && !error; i++)
        if (execs[i].used)
            open_again(&execs[i]);
}
