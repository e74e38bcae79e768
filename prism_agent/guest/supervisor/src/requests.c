#define _GNU_SOURCE
#include "requests.h"

#include <errno.h>
#include <signal.h>
#include <string.h>
#include <sys/socket.h>

#include "connection.h"
#include "epoll.h"
#include "output.h"
#include "ports.h"
#include "processes.h"
#include "rate.h"
#include "forward.h"
#include "shared_directory.h"
#include "start.h"
#include "vm/init.h"

static void answer_hello(int64_t agent_version)
{
    int64_t version = agent_version < PRISM_VERSION ? agent_version : PRISM_VERSION;
    int64_t count = 0;
    for (int i = 0; i < EXECS_MAX; i++) {
        execs[i].update_due = execs[i].used;
        count += execs[i].used;
    }
    send_event(EVENT_HELLO, 0, version < PRISM_VERSION_MIN ? PRISM_VERSION_MIN : version, count, -1);
}

static int resize_terminal(struct exec *exec, int64_t rows, int64_t columns)
{
    if (!exec->terminal)
        return ENOTTY;
    if (exec->pid <= 0)
        return 0;
    int error = set_window_size(exec->pipes[0].fd, rows, columns);
    /* The kernel sends SIGWINCH itself, but gVisor's does not. */
    if (shared_directory)
        signal_exec(exec, SIGWINCH);
    return error;
}

/* Handle a request for one exec. Returns 0 or an errno. */
static int handle_exec_request(const struct message *request, struct exec *exec)
{
    switch (request->kind) {
    case REQUEST_SIGNAL:
        if (request->a < 1 || request->a > 64)
            return EINVAL;
        if (exec->pid <= 0)
            return ESRCH;
        if (request->a == SIGTERM && is_init(exec->pid))
            stop_init();
        else if (request->b == 1)
            kill(exec->pid, (int)request->a);
        else
            signal_exec(exec, (int)request->a);
        return 0;
    case REQUEST_CLOSE_STDIN:
        /* With a FIFO, the program first reads what is still in it; then copy_input() closes its
         * stdin. */
        close_fd(exec->fifo >= 0 ? &exec->fifo_writer : &exec->stdin_write);
        return 0;
    case REQUEST_STDIN:
        send_event(EVENT_STDIN, exec->number, exec->stdin_write < 0 ? EPIPE : 0, 0, exec->stdin_write);
        return 0;
    case REQUEST_RESIZE:
        return resize_terminal(exec, request->a, request->b);
    case REQUEST_WINDOW:
        if (exec->header.state != STATE_DRAINED || exec->window >= 0)
            exec->window = request->a < 0 ? WINDOW_OVERWRITE : request->a;
        resume_output(exec);
        return 0;
    case REQUEST_WAIT:
        exec->wait_offset = request->a < 0 ? 0 : request->a;
        if (exec->header.head > (uint64_t)exec->wait_offset) {
            exec->wait_offset = -1;
            exec->update_due = true;
        }
        return 0;
    case REQUEST_FORGET:
        if (exec->pid > 0)
            return EBUSY;
        forget_exec(exec);
        return 0;
    default:
        return EBADMSG;
    }
}

void terminate(void)
{
    terminating = true;
    /* Lift the rate limit, because throttled output would be lost when this process exits. */
    set_rate(0);
    for (struct exec *exec = execs; exec < execs + EXECS_MAX; exec++)
        if (exec->used && exec->throttled)
            resume_output(exec);
    if (!stop_init()) {
        kill(-1, SIGTERM);
        kill(-1, SIGCONT);
    }
    reap_children();
}

static int set_limits(int64_t open_files, int64_t output_bytes_per_s)
{
    if (open_files < 0 || output_bytes_per_s < 0 || output_bytes_per_s > OUTPUT_BYTES_PER_S_MAX)
        return EINVAL;
    if (open_files > 0)
        open_files_max = (rlim_t)open_files;
    set_rate((uint64_t)output_bytes_per_s);
    return 0;
}

static int set_lease(int64_t left_ns)
{
    if (left_ns < 0 || left_ns > LEASE_NS_MAX)
        return EINVAL;
    lease_end_ns = left_ns > 0 ? now_ns(CLOCK_BOOTTIME) + (uint64_t)left_ns : 0;
    return 0;
}

uint64_t lease_left_ns(void)
{
    uint64_t now = now_ns(CLOCK_BOOTTIME);
    if (!lease_end_ns)
        return UINT64_MAX;
    return lease_end_ns > now ? lease_end_ns - now : 0;
}

void limit_lease(uint64_t left_ns)
{
    if (lease_left_ns() > left_ns)
        lease_end_ns = now_ns(CLOCK_BOOTTIME) + left_ns;
}

uint64_t known_pause_ns;

void extend_timeouts(uint64_t time_ns)
{
    for (int i = 0; i < EXECS_MAX; i++)
        if (execs[i].used && execs[i].deadline_ns)
            execs[i].deadline_ns += time_ns;
}

/* Extend the timeouts of execs by the duration of a pause that has just ended. */
static int add_pause(int64_t paused_ns)
{
    if (paused_ns < 0 || paused_ns > INT64_MAX / 4)
        return EINVAL;
    if ((uint64_t)paused_ns > known_pause_ns)
        extend_timeouts((uint64_t)paused_ns - known_pause_ns);
    known_pause_ns = 0;
    return 0;
}

void handle_request(const struct message *request, int *fds, int fd_count)
{
    int error = 0;
    struct exec *exec;
    switch (request->kind) {
    case REQUEST_HELLO:
        answer_hello(request->a);
        break;
    case REQUEST_TERMINATE:
        terminate();
        break;
    case REQUEST_LIMITS:
        error = set_limits(request->a, request->b);
        break;
    case REQUEST_LEASE:
        error = set_lease(request->a);
        break;
    case REQUEST_PAUSED:
        error = add_pause(request->a);
        break;
    case REQUEST_EXEC:
        error = start_exec(request, fds, fd_count);
        break;
    case REQUEST_FORWARD:
        error = start_forward(request);
        break;
    case REQUEST_PORTS:
        answer_ports();
        break;
    default:
        exec = find_exec(request->exec);
        error = exec ? handle_exec_request(request, exec) : ENOENT;
    }
    if (error)
        send_event(EVENT_ERROR, request->exec, error, request->kind, -1);
}

bool receive_request(void (*handle)(const struct message *, int *fds, int fd_count))
{
    union {
        char bytes[CMSG_SPACE(EXEC_FDS * sizeof(int))];
        struct cmsghdr align;
    } control;
    struct message request;
    struct iovec vector = {&request, sizeof request};
    struct msghdr header = {.msg_iov = &vector, .msg_iovlen = 1, .msg_control = &control,
                            .msg_controllen = sizeof control.bytes};
    int fds[EXEC_FDS] = {-1, -1, -1, -1}, fd_count = 0;
    ssize_t length = recvmsg(connection_fd, &header, MSG_DONTWAIT | MSG_CMSG_CLOEXEC);
    if (length < 0 && (errno == EAGAIN || errno == EINTR))
        return false;
    /* An empty packet can have descriptors too. */
    for (struct cmsghdr *part = length < 0 ? NULL : CMSG_FIRSTHDR(&header); part;
         part = CMSG_NXTHDR(&header, part))
        if (part->cmsg_level == SOL_SOCKET && part->cmsg_type == SCM_RIGHTS) {
            fd_count = (int)((part->cmsg_len - CMSG_LEN(0)) / sizeof(int));
            memcpy(fds, CMSG_DATA(part), (size_t)fd_count * sizeof(int));
        }
    if (length <= 0)
        drop_connection();
    else if (length != (ssize_t)sizeof request || request.magic != PRISM_MAGIC ||
        header.msg_flags & (MSG_TRUNC | MSG_CTRUNC))
        send_event(EVENT_ERROR, 0, EBADMSG, 0, -1);
    else
        handle(&request, fds, fd_count);
    for (int i = 0; i < EXEC_FDS; i++)
        close_fd(&fds[i]);
    return connection_fd >= 0;
}
