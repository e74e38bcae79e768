#define _GNU_SOURCE
#include "processes.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include "calls/groups.h"
#include "connection.h"
#include "epoll.h"
#include "input.h"
#include "output.h"
#include "programs.h"
#include "view/cgroup_view.h"
#include "vm/init.h"

/* Time until SIGHUP is sent again, if processes remain in the sessions of terminals. */
#define HANG_UP_NS 500000000
/* More than the output that a terminal can hold. gVisor's holds the most: 132 KiB, in which each
 * newline becomes two bytes. */
#define TERMINAL_BYTES_MAX (512 * 1024)

/* Return the session id of a process from /proc/PID/stat, or -1 if the process is gone. */
static pid_t session_of(const char *pid)
{
    char path[64], text[512];
    snprintf(path, sizeof path, "/proc/%.20s/stat", pid);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return -1;
    ssize_t length = read(fd, text, sizeof text - 1);
    close(fd);
    if (length <= 0)
        return -1;
    text[length] = 0;
    /* The second field is the program's name in parentheses. It may contain parentheses itself, so
     * the other fields begin after the last one. */
    char *rest = strrchr(text, ')');
    int session = -1;
    if (!rest || sscanf(rest + 1, " %*c %*d %*d %d", &session) != 1)
        return -1;
    return session;
}

/* Read /proc/PID/status. The text is empty if the process is gone. */
static void read_status(pid_t pid, char *text, size_t size)
{
    char path[64];
    snprintf(path, sizeof path, "/proc/%d/status", (int)pid);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    ssize_t length = fd < 0 ? 0 : read(fd, text, size - 1);
    close_fd(&fd);
    text[length > 0 ? length : 0] = 0;
}

/* Return whether a set of signals in /proc/PID/status, such as "\nSigIgn:", contains a signal. */
static bool has_signal(const char *status, const char *name, int signal)
{
    const char *set = strstr(status, name);
    return set && strtoull(set + strlen(name), NULL, 16) & 1ULL << (signal - 1);
}

/* Return whether a child has already ended, and was not reaped yet. */
static bool has_ended(pid_t pid)
{
    siginfo_t info = {0};
    return waitid(P_PID, (id_t)pid, &info, WEXITED | WNOHANG | WNOWAIT) == 0 && info.si_pid == pid;
}

/* Return whether /proc/PID/status is that of a shell. */
static bool is_shell(const char *status)
{
    static const char *const names[] = {"ash", "bash", "busybox", "dash", "fish", "ksh", "sh", "zsh"};
    char name[16];
    if (sscanf(status, "Name: %15s", name) != 1)
        return false;
    for (size_t i = 0; i < sizeof names / sizeof *names; i++)
        if (strcmp(name, names[i]) == 0)
            return true;
    return false;
}

/* Return whether a process may still end because of a SIGTERM. */
static bool handles_sigterm(pid_t pid)
{
    char status[4096];
    read_status(pid, status, sizeof status);
    if (!status[0] || strstr(status, "\nState:\tZ"))
        return false;
    if (strstr(status, "\nSigIgn:"))
        return !has_signal(status, "\nSigIgn:", SIGTERM);
    /* gVisor does not report which signals a process ignores. A shell that still runs after a
     * SIGTERM is usually interactive, and so ignores it. */
    return !is_shell(status);
}

/* Send SIGKILL to all processes of a session, by their groups. This repeats, to reach groups that are
 * created in the meantime. */
static void kill_session(pid_t session)
{
    for (int round = 0; round < 3; round++) {
        pid_t killed_group = session, group;
        DIR *directory = opendir("/proc");
        struct dirent *entry;
        while (directory && (entry = readdir(directory))) {
            pid_t pid = (pid_t)atoi(entry->d_name);
            if (pid > 1 && session_of(entry->d_name) == session && (group = getpgid(pid)) > 1 &&
                group != killed_group) {
                kill(-group, SIGKILL);
                killed_group = group;
            }
        }
        if (directory)
            closedir(directory);
    }
}

/* Send SIGKILL to all processes that an exec has started, also to those that left its session. */
static void kill_exec(const struct exec *exec)
{
    kill_groups((int)(exec - execs));
    if (!sees_new_groups)
        kill_session(exec->pid);
}

void signal_exec(struct exec *exec, int signal)
{
    if (exec->pid <= 0)
        return;
    if (signal == SIGKILL) {
        /* Only the first SIGKILL ends a process. */
        if (!exec->header.killed && !has_ended(exec->pid))
            exec->header.killed = 1;
        /* Use the pid too: a process that was started just now may not have called setsid() yet. */
        kill(exec->pid, SIGKILL);
        kill_exec(exec);
        return;
    }
    kill(exec->pid, signal);
    DIR *directory = opendir("/proc");
    struct dirent *entry;
    while (directory && (entry = readdir(directory))) {
        pid_t pid = (pid_t)atoi(entry->d_name);
        if (pid > 1 && pid != exec->pid && session_of(entry->d_name) == exec->pid)
            kill(pid, signal);
    }
    if (directory)
        closedir(directory);
    else
        kill(-exec->pid, signal);
}

bool hang_up_terminals(void)
{
    /* The sessions of terminals, also of those whose first process has ended. */
    static pid_t sessions[EXECS_MAX];
    static uint64_t next_ns;
    bool terminals = false;
    for (int i = 0; i < EXECS_MAX; i++) {
        if (execs[i].used && execs[i].terminal && execs[i].pid > 0)
            sessions[i] = execs[i].pid;
        terminals |= sessions[i] > 0;
    }
    DIR *directory = terminals ? opendir("/proc") : NULL;
    if (!directory)
        return false;
    bool busy = now_ns(CLOCK_MONOTONIC) < next_ns;
    struct dirent *entry;
    while (!busy && (entry = readdir(directory)))
        busy = atoi(entry->d_name) > 1 && handles_sigterm((pid_t)atoi(entry->d_name));
    if (!busy) {
        /* Repeat the signal later: a shell that is starting another shell right now does not pass
         * the signal on. */
        next_ns = now_ns(CLOCK_MONOTONIC) + HANG_UP_NS;
        rewinddir(directory);
        while ((entry = readdir(directory))) {
            pid_t pid = (pid_t)atoi(entry->d_name), session = pid > 1 ? session_of(entry->d_name) : 0;
            for (int i = 0; session > 0 && i < EXECS_MAX; i++)
                if (sessions[i] == session) {
                    kill(pid, SIGHUP);
                    break;
                }
        }
    }
    closedir(directory);
    return true;
}

static void record_exit(struct exec *exec, int status)
{
    struct ring_header *header = &exec->header;
    /* Kill the exec's other processes now. It is not possible later, because signals and the
     * timeout apply only to running execs. */
    if (header->killed || (WIFSIGNALED(status) && WTERMSIG(status) == SIGKILL &&
                           count_oom_kills() > exec->oom_kills))
        kill_exec(exec);
    forget_groups((int)(exec - execs));
    /* If the supervisor did not respond in time, the agent has killed the exec for its timeout. */
    if (WIFSIGNALED(status) && WTERMSIG(status) == SIGKILL && exec->deadline_ns &&
        exec->deadline_ns <= now_ns(CLOCK_MONOTONIC))
        header->reason = REASON_TIMEOUT;
    /* The exec exited by itself just when its timeout expired. */
    if (!WIFSIGNALED(status) && header->reason == REASON_TIMEOUT)
        header->reason = REASON_NONE;
    exec->pid = 0;
    exec->deadline_ns = 0;
    header->has_orphans = has_orphans() || has_objects();
    header->exit_ns = now_ns(CLOCK_REALTIME);
    header->signal = WIFSIGNALED(status) ? WTERMSIG(status) : 0;
    header->exit_code = header->signal ? 128 + header->signal : WEXITSTATUS(status);
    read_exec_error(exec);
    close_fd(&exec->exec_error);
    close_input(exec);
    close_fd(&exec->stdin_write);
    close_fd(&exec->terminal_slave);
    for (int stream = 0; stream < 2; stream++) {
        int pending = 0;
        if (exec->terminal) {
            /* FIONREAD may not count output that is still inside the terminal: read until it is
             * empty. The limit is needed if a background process keeps filling it. */
            exec->pipes[stream].pending = exec->pipes[stream].fd >= 0 ? TERMINAL_BYTES_MAX : 0;
            continue;
        }
        if (exec->pipes[stream].fd >= 0 && ioctl(exec->pipes[stream].fd, FIONREAD, &pending) == 0)
            exec->pipes[stream].pending = pending;
    }
    header->state = STATE_EXITED;
    copy_pending_output(exec);
    check_drained(exec);
    /* Look for the end of the pipes. The report must not wait for background processes. */
    for (int stream = 0; stream < 2 && exec->quiet_end_ns; stream++) {
        copy_output(exec, stream);
        if (exec->pipes[stream].fd >= 0)
            exec->quiet_end_ns = 0;
    }
    exec->update_due = true;
    write_header(exec);
}

void reap_children(void)
{
    for (;;) {
        int status;
        pid_t pid = waitpid(-1, &status, WNOHANG);
        if (pid < 0 && errno == ECHILD && terminating) {
            send_updates();
            exit(0);
        }
        if (pid <= 0)
            return;
        if (is_init(pid))
            status = end_init(status);
        for (int i = 0; i < EXECS_MAX; i++)
            if (execs[i].used && execs[i].pid == pid)
                record_exit(&execs[i], status);
    }
}
