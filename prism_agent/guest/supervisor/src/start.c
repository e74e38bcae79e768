#define _GNU_SOURCE
#include "start.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/capability.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <unistd.h>

#include "calls/groups.h"
#include "calls/listener.h"
#include "epoll.h"
#include "input.h"
#include "limits.h"
#include "output.h"
#include "programs.h"
#include "restrictions.h"
#include "sandbox_user.h"
#include "scripts.h"
#include "shared_directory.h"
#include "view/cgroup_view.h"
#include "vm/init.h"
#include "vm/linux.h"

/* Whole pages, so that release_spec() frees nothing else. This is the largest page size of arm64. */
#define PAGE_BYTES (64 * 1024)
static _Alignas(PAGE_BYTES) char spec_buffer[SPEC_BYTES_MAX + PAGE_BYTES];
static _Alignas(PAGE_BYTES) char *spec_strings[SPEC_STRINGS_MAX + PAGE_BYTES / sizeof(char *)];
/* The memory of a spec up to this size is kept for the next one. */
#define SPEC_BYTES_KEPT (64 * 1024)
static bool spec_is_large;
/* See EXEC_QUIET. It is enough for a shell with a few small programs, also on a busy node. */
#define QUIET_NS 50000000
/* The standard input of execs that have none. */
static int null_fd = -1;
/* The user of the program, or NULL. */
static const char *spec_user;

bool open_null(void)
{
    null_fd = open("/dev/null", O_RDONLY | O_CLOEXEC);
    return null_fd >= 0;
}

void forget_exec(struct exec *exec)
{
    close_fd(&exec->ring);
    close_input(exec);
    close_fd(&exec->stdin_write);
    close_fd(&exec->exec_error);
    close_fd(&exec->terminal_slave);
    close_output(&exec->pipes[0]);
    close_output(&exec->pipes[1]);
    exec->used = false;
}

/* Read and check a spec. Then `spec_strings` holds: working directory, argv…, NULL, environment…,
 * NULL. Returns 0 or an errno. */
static int read_spec(int fd, bool with_user, uint32_t *argc)
{
    struct spec_header header;
    if (pread(fd, &header, sizeof header, 0) != (ssize_t)sizeof header || header.magic != PRISM_MAGIC)
        return EBADMSG;
    if (header.bytes == 0 || header.bytes > SPEC_BYTES_MAX || header.argc == 0 ||
        header.argc > SPEC_STRINGS_MAX || header.envc > SPEC_STRINGS_MAX ||
        header.argc + header.envc + 3 > SPEC_STRINGS_MAX)
        return E2BIG;
    spec_is_large = header.bytes > SPEC_BYTES_KEPT;
    if (pread(fd, spec_buffer, header.bytes, sizeof header) != (ssize_t)header.bytes ||
        spec_buffer[header.bytes - 1] != 0)
        return EBADMSG;
    char *next = spec_buffer, *end = spec_buffer + header.bytes;
    uint32_t slot = 0;
    spec_user = with_user ? next : NULL;
    if (with_user)
        next += strlen(next) + 1;
    for (uint32_t i = 0; i < 1 + header.argc + header.envc; i++) {
        if (next >= end)
            return EBADMSG;
        if (i == 1 + header.argc)
            spec_strings[slot++] = NULL;
        spec_strings[slot++] = next;
        next += strlen(next) + 1;
    }
    if (header.envc == 0)
        spec_strings[slot++] = NULL;
    spec_strings[slot] = NULL;
    *argc = header.argc;
    return next == end ? 0 : EBADMSG;
}

/* Free the memory of a large spec. It counts as memory of the sandbox. */
static void release_spec(void)
{
    if (!spec_is_large)
        return;
    madvise(spec_buffer, sizeof spec_buffer, MADV_DONTNEED);
    madvise(spec_strings, sizeof spec_strings, MADV_DONTNEED);
}

/* In the child: report that the program could not be executed, and exit. `cause` can be NULL. The
 * supervisor reads the errno from descriptor 3. */
static void fail_with_cause(const char *what, int error, const char *cause)
{
    char line[1024];
    int length = cause ? snprintf(line, sizeof line, "prism: %.400s: %s (%.400s)\n", what, strerror(error), cause)
                       : snprintf(line, sizeof line, "prism: %.400s: %s\n", what, strerror(error));
    if (write(STDERR_FILENO, line, (size_t)length) < 0) {
        /* Not needed: the supervisor gets the errno through the other pipe. */
    }
    if (write(3, &error, sizeof error) < 0)
        _exit(125);
    _exit(error == ENOENT || error == ENOTDIR ? 127 : 126);
}

static void fail_exec(const char *what, int error)
{
    fail_with_cause(what, error, NULL);
}

/* Write the next place of a program to `file`, and advance `path`. Returns false at its end. */
static bool next_in_path(const char **path, const char *name, char file[PATH_MAX])
{
    while (**path) {
        const char *directory = *path;
        size_t length = strcspn(directory, ":");
        *path += length + (directory[length] == ':');
        if (length > 0 && snprintf(file, PATH_MAX, "%.*s/%s", (int)length, directory, name) < PATH_MAX)
            return true;
    }
    return false;
}

/* Execute a program, which is searched in the PATH of `env`. Unlike execvpe(), this skips empty
 * entries of the PATH, and does not pass a file of unknown format to a shell. */
static void execute(char **argv, char **env)
{
    const char *path = "/usr/local/bin:/usr/bin:/bin";
    int error = ENOENT;
    char file[PATH_MAX];
    if (argv[0][0] == 0)
        fail_exec("''", ENOENT);
    warn_about_shell_command(argv);
    /* Commands such as `sh` and `python3` start without further system calls. */
    bool is_checked = may_be_script(argv[0]);
    if (strchr(argv[0], '/')) {
        if (is_checked)
            warn_about_line_ends(argv[0]);
        execve(argv[0], argv, env);
        error = errno;
        fail_with_cause(argv[0], error, explain_exec_error(argv[0], error));
    }
    for (char **variable = env; *variable; variable++)
        if (strncmp(*variable, "PATH=", 5) == 0)
            path = *variable + 5;
    for (const char *rest = path; next_in_path(&rest, argv[0], file);) {
        if (is_checked)
            warn_about_line_ends(file);
        execve(file, argv, env);
        if (errno != ENOENT && errno != ENOTDIR)
            error = errno;
    }
    const char *cause = NULL;
    for (const char *rest = path; !cause && next_in_path(&rest, argv[0], file);)
        if (access(file, X_OK) == 0)
            cause = explain_exec_error(file, error);
    fail_with_cause(argv[0], error, cause);
}

/* In the child: set up descriptors, limits and user, and execute the program. Does not return. */
static void run_child(int input, int output, int errors, int exec_error, bool terminal, int64_t flags,
                      uint32_t argc)
{
    sigset_t none;
    setsid();
    if (in_machine && join_programs() != 0)
        _exit(125);
    /* Copy them to high numbers first: the originals may be among 0 to 3, which are replaced. */
    int copies[4] = {fcntl(input, F_DUPFD, 900), fcntl(output, F_DUPFD, 900),
                     fcntl(errors, F_DUPFD, 900), fcntl(exec_error, F_DUPFD, 900)};
    for (int i = 0; i < 4; i++)
        if (copies[i] < 0 || dup3(copies[i], i, i == 3 ? O_CLOEXEC : 0) < 0)
            _exit(125);
    if (terminal && ioctl(STDIN_FILENO, TIOCSCTTY, 0) != 0)
        _exit(125);
    /* INT_MAX and not ~0u, which gVisor reads as -1. */
    if (close_range(4, INT_MAX, 0) != 0)
        _exit(125);
    signal(SIGPIPE, SIG_DFL);
    sigemptyset(&none);
    sigprocmask(SIG_SETMASK, &none, NULL);
    apply_limits();
    umask(022);
    /* Only the supervisor needs this capability, to write the results of intercepted calls into
     * other processes (calls/affinity.c). */
    if (!in_machine)
        prctl(PR_CAPBSET_DROP, CAP_SYS_PTRACE);
    /* The lists are made by the supervisor's own code, which executes no program. */
    if (!(flags & EXEC_LIST) && apply_restrictions() != 0)
        fail_exec("restrict the command", errno);
    if (become_sandbox_user(spec_user) != 0)
        _exit(125);
    if (flags & EXEC_LIST && argc > 1)
        list_directory(spec_strings[2]);
    if (flags & EXEC_LIST)
        list_processes();
    if (chdir(spec_strings[0]) != 0 && (!(flags & EXEC_ANY_DIRECTORY) || chdir("/") != 0)) {
        int error = errno;
        char what[400];
        snprintf(what, sizeof what, "working directory %.300s", spec_strings[0]);
        fail_exec(what, error);
    }
    char **argv = &spec_strings[1], **env = &argv[argc + 1];
    if (flags & EXEC_TRY_BASH && argc > 3)
        execve("/bin/bash", (char *[]){"/bin/bash", "-c", argv[3], "bash", NULL}, env);
    execute(argv, env);
}

int set_window_size(int master, int64_t rows, int64_t columns)
{
    if (rows < 1 || rows > UINT16_MAX || columns < 1 || columns > UINT16_MAX)
        return EINVAL;
    struct winsize size = {.ws_row = (unsigned short)rows, .ws_col = (unsigned short)columns};
    return ioctl(master, TIOCSWINSZ, &size) == 0 ? 0 : errno;
}

/* Open a new terminal of the sandbox's devpts; `ends` are its master and its slave. Returns 0 or an
 * errno. The slave is opened through the master, and the master is opened in a file system in which
 * nobody can create files, because root in the sandbox can replace everything else in /dev. */
static int open_terminal(int ends[2], int64_t rows, int64_t columns)
{
    int locked = 0, number;
    char path[32];
    if ((ends[0] = open("/dev/pts/ptmx", O_RDWR | O_NOCTTY | O_NONBLOCK | O_CLOEXEC)) < 0 ||
        ioctl(ends[0], TIOCSPTLCK, &locked) != 0)
        return errno;
    ends[1] = ioctl(ends[0], TIOCGPTPEER, O_RDWR | O_NOCTTY | O_CLOEXEC);
    if (ends[1] < 0 && shared_directory && ioctl(ends[0], TIOCGPTN, &number) == 0) {
        /* gVisor has no TIOCGPTPEER, but its kernel controls /dev/pts: the path is safe. */
        snprintf(path, sizeof path, "/dev/pts/%d", number);
        ends[1] = open(path, O_RDWR | O_NOCTTY | O_CLOEXEC);
    }
    if (ends[1] < 0)
        return errno;
    return set_window_size(ends[0], rows, columns);
}

/* Create the pipes or the terminal, and fork. Returns 0 or an errno. Does not close `input`. */
static int start_process(struct exec *exec, int input, int64_t flags, uint32_t argc)
{
    int pipes[3][2] = {{-1, -1}, {-1, -1}, {-1, -1}};
    int error = 0;
    if (exec->terminal)
        error = open_terminal(pipes[0], flags >> EXEC_ROWS_SHIFT & UINT16_MAX,
                              flags >> EXEC_COLUMNS_SHIFT & UINT16_MAX);
    for (int i = exec->terminal ? 2 : 0; i < 3 && !error; i++)
        if (pipe2(pipes[i], O_CLOEXEC) != 0)
            error = errno;
        /* This mode lets programs of all users open /dev/stdout and /dev/stderr. Only processes
         * that have the pipe can open it. gVisor does not need the change, and refuses it. */
        else if (fchmod(pipes[i][1], 0666) != 0 && !shared_directory)
            error = errno;
    if (!error && exec->terminal)
        input = pipes[0][1];
    if (!error) {
        exec->header.state = STATE_RUNNING;
        exec->header.start_ns = now_ns(CLOCK_REALTIME);
        /* Written before the fork: an exec whose ring file says NEW has certainly never run. */
        write_header(exec);
        if (exec->header_unsaved)
            error = ENOSPC;
    }
    if (!error) {
        choose_limits();
        exec->oom_kills = count_oom_kills();
        exec->pid = starts_init(&spec_strings[1]) ? fork_init(exec->terminal ? input : -1, &spec_strings[1 + argc + 1])
                                                  : fork();
        if (exec->pid == 0)
            run_child(input < 0 ? null_fd : input, pipes[0][1], pipes[exec->terminal ? 0 : 1][1],
                      pipes[2][1], exec->terminal, flags, argc);
        if (exec->pid > 0)
            add_first_group((int)(exec - execs), exec->pid);
        if (exec->pid < 0) {
            error = errno;
            exec->pid = 0;
            exec->header.state = STATE_NEW;
            write_header(exec);
        }
    }
    if (exec->terminal && !error) {
        exec->terminal_slave = pipes[0][1];
        pipes[0][1] = -1;
    }
    for (int i = 0; i < 3; i++) {
        close_fd(&pipes[i][1]);
        if (error)
            close_fd(&pipes[i][0]);
        else if (pipes[i][0] >= 0)
            fcntl(pipes[i][0], F_SETFL, O_NONBLOCK);
    }
    exec->pipes[0].fd = pipes[0][0];
    exec->pipes[1].fd = pipes[1][0];
    exec->exec_error = pipes[2][0];
    return error;
}

int start_exec(const struct message *request, int *fds, int fd_count)
{
    bool with_stdin = request->b & EXEC_STDIN, terminal = request->b & EXEC_TERMINAL;
    uint32_t argc = 0;
    struct exec *exec = NULL;
    if (terminating)
        return ESHUTDOWN;
    if (fd_count != (shared_directory ? 0 : with_stdin && !terminal ? 4 : 2) || request->a < 0)
        return EBADMSG;
    if (find_exec(request->exec))
        return EEXIST;
    for (int i = 0; i < EXECS_MAX && !exec; i++)
        exec = execs[i].used ? NULL : &execs[i];
    if (!exec)
        return ENOBUFS;
    *exec = new_exec(request->exec, terminal);
    struct stat status;
    int error = shared_directory ? open_exec_files(exec, fds, with_stdin) : 0;
    /* The agent takes this lock to withdraw a late exec, and empties the ring before it unlocks. */
    if (!shared_directory && flock(fds[1], LOCK_EX | LOCK_NB) != 0 && errno == EWOULDBLOCK)
        error = ECANCELED;
    if (!error && (fstat(fds[1], &status) != 0 || !S_ISREG(status.st_mode) ||
                   status.st_size < RING_HEADER_BYTES + RING_BYTES_MIN ||
                   status.st_size > RING_HEADER_BYTES + (off_t)RING_BYTES_MAX))
        error = EBADMSG;
    if (!error)
        error = read_spec(fds[0], request->b & EXEC_USER, &argc);
    if (error) {
        release_spec();
        close_input(exec);
        return error;
    }
    exec->header.magic = PRISM_MAGIC;
    exec->header.capacity = (uint64_t)status.st_size - RING_HEADER_BYTES;
    exec->window = request->b & EXEC_OVERWRITE ? WINDOW_OVERWRITE : (int64_t)exec->header.capacity;
    exec->keeps_window = request->b & EXEC_KEEP_WINDOW;
    exec->ring = fds[1];
    fds[1] = -1;
    error = start_process(exec, with_stdin && !terminal ? fds[2] : -1, request->b, argc);
    release_spec();
    if (error) {
        forget_exec(exec);
        return error;
    }
    if (with_stdin && terminal) {
        /* If this fails, the program gets no input. The start still succeeds, because the program
         * is already running. */
        exec->stdin_write = fcntl(exec->pipes[0].fd, F_DUPFD_CLOEXEC, 0);
    } else if (with_stdin) {
        exec->stdin_write = fds[3];
        fds[3] = -1;
    }
    if (request->a > 0)
        exec->deadline_ns = now_ns(CLOCK_MONOTONIC) + (uint64_t)request->a;
    if (request->b & EXEC_QUIET)
        exec->quiet_end_ns = now_ns(CLOCK_MONOTONIC) + QUIET_NS;
    exec->header.pid = pid_for_programs(exec->pid);
    if (request->b & EXEC_CONFIRM) {
        /* The child's end of the pipe is closed when it executes the program. Until then, handle
         * its intercepted system calls, because it waits for them. */
        struct pollfd events[] = {{exec->exec_error, POLLIN, 0},
                                  {sees_new_groups ? CALLS_FD : -1, POLLIN, 0}};
        while (poll(events, 2, -1) > 0 && !events[0].revents)
            answer_call(CALLS_FD);
        read_exec_error(exec);
    }
    write_header(exec); /* with the pid */
    exec->used = true;
    exec->update_due = true;
    set_output_watched(exec, 0, true);
    set_output_watched(exec, 1, true);
    watch_input(exec);
    return 0;
}
