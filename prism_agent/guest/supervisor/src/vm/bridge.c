#define _GNU_SOURCE
#include "bridge.h"

#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../connection.h"
#include "../epoll.h"
#include "../forward.h"
#include "../launcher/jail.h"
#include "../output.h"
#include "../requests.h"
#include "../shared_directory.h"
#include "../start.h"
#include "agent.h"
#include "saving.h"
#include "streams.h"

/* Maximum console output that the start log keeps. A guest can write to its console without
 * limit. */
#define CONSOLE_BYTES_MAX (256 * 1024)
/* Delay before output is written again, after the disk had no space for it. */
#define RETRY_MS 100

static int peers_fd = -1;
static int control_fd, streams_fd, status_fd, saving_fd, console_fd;
/* Number of HELLO requests to which the guest has not responded yet. Its response proves that it
 * has handled all earlier requests. */
static unsigned hellos;
static int64_t agent_version;
static bool awaits_ports;
/* The disk has no space for the next frame of output. */
static bool is_stalled;

/* ── requests of the agent ────────────────────────────────────────────────────────────────── */

static void pass_on(const struct message *request)
{
    send_frame(FRAME_MESSAGE, 0, request, sizeof *request);
}

static void end_stdin(struct exec *exec)
{
    close_fd(&exec->stdin_write);
    close_stream_of(exec->number);
}

/* Enter an exec in the table, and ask the guest to start it. Returns 0 or an errno. */
static int pass_exec_on(const struct message *request, int *fds, int fd_count)
{
    bool with_stdin = request->b & EXEC_STDIN, terminal = request->b & EXEC_TERMINAL;
    uint32_t stream = with_stdin ? find_free_stream() : NO_STREAM;
    struct exec *exec = NULL;
    struct stat ring;
    if (fd_count != (with_stdin && !terminal ? 4 : 2) || request->exec == 0 || fstat(fds[1], &ring) != 0 ||
        ring.st_size < RING_HEADER_BYTES + RING_BYTES_MIN)
        return EBADMSG;
    if (find_exec(request->exec))
        return EEXIST;
    for (int i = 0; i < EXECS_MAX && !exec; i++)
        exec = execs[i].used ? NULL : &execs[i];
    if (!exec || (with_stdin && stream == NO_STREAM))
        return ENOBUFS;
    if (with_stdin && terminal && pipe2(&fds[2], O_CLOEXEC | O_NONBLOCK) != 0)
        return errno;
    *exec = new_exec(request->exec, terminal);
    exec->ring = fds[1];
    /* An exec whose ring file says NEW has certainly never run. */
    exec->header = (struct ring_header){.magic = PRISM_MAGIC, .state = STATE_RUNNING,
                                        .capacity = (uint64_t)ring.st_size - RING_HEADER_BYTES,
                                        .start_ns = now_ns(CLOCK_REALTIME)};
    write_header(exec);
    if (exec->header_unsaved)
        return ENOSPC;
    exec->used = true;
    exec->stdin_write = fds[3];
    send_spec(fds[0]);
    struct exec_frame frame = {*request, (uint64_t)ring.st_size};
    /* The bridge enforces the timeout. After a pause, the guest would see the timeout expire before
     * it learns of the pause. */
    exec->deadline_ns = request->a > 0 ? now_ns(CLOCK_MONOTONIC) + (uint64_t)request->a : 0;
    frame.request.a = 0;
    send_frame(FRAME_EXEC, stream, &frame, sizeof frame);
    if (with_stdin) {
        fcntl(fds[2], F_SETFL, O_NONBLOCK);
        open_stream(stream, fds[2], STREAM_READS, exec->number);
    }
    fds[1] = fds[2] = fds[3] = -1;
    return 0;
}

static void handle_agent_request(const struct message *request, int *fds, int fd_count)
{
    struct exec *exec = find_exec(request->exec);
    int error = 0;
    switch (request->kind) {
    case REQUEST_STDIN:
    case REQUEST_CLOSE_STDIN:
    case REQUEST_WAIT:
    case REQUEST_LEASE:
    case REQUEST_PAUSED:
    case REQUEST_FORWARD:
        handle_request(request, fds, fd_count);
        break;
    case REQUEST_EXEC:
        error = pass_exec_on(request, fds, fd_count);
        break;
    case REQUEST_HELLO:
        hellos++;
        agent_version = request->a;
        pass_on(request);
        break;
    case REQUEST_FORGET:
        if (exec && exec->header.state >= STATE_EXITED)
            forget_exec(exec);
        pass_on(request);
        break;
    default:
        awaits_ports |= request->kind == REQUEST_PORTS;
        pass_on(request);
    }
    if (error)
        send_event(EVENT_ERROR, request->exec, error, request->kind, -1);
}

/* ── frames of the guest, which are hostile ───────────────────────────────────────────────── */

/* Forward only responses to the agent's own requests. More events would fill its socket, which ends
 * the connection. */
static void handle_event(const struct message *event)
{
    struct exec *exec = find_exec(event->exec);
    if (event->kind == EVENT_HELLO && hellos > 0 && --hellos == 0)
        handle_request(&(struct message){.kind = REQUEST_HELLO, .a = agent_version}, NULL, 0);
    if (event->kind == EVENT_UPDATE && exec) {
        exec->pipes_in_machine = (uint8_t)(event->b >> UPDATE_PIPES_SHIFT & 3);
        exec->update_due = true;
    }
    if (event->kind == EVENT_ERROR && event->b == REQUEST_EXEC && exec) {
        if (exec->header.pid != 0 || exec->header.head > 0 || exec->header.state != STATE_RUNNING)
            return; /* it has run */
        exec->header.state = STATE_NEW;
        write_header(exec);
        end_stdin(exec);
        forget_exec(exec);
        send_event(event->kind, event->exec, event->a > 0 && event->a < 256 ? event->a : EIO, event->b, -1);
    }
    if (event->kind == EVENT_PORTS && awaits_ports) {
        awaits_ports = false;
        send_event(event->kind, event->exec, event->a, event->b, -1);
    }
}

/* Copy the state of an exec from the guest's header. Offsets and times come from the bridge, not
 * from the guest. */
static void take_header(struct exec *exec, const struct ring_header *told)
{
    struct ring_header *header = &exec->header;
    if (told->state < header->state || told->state > STATE_DRAINED || header->state == STATE_DRAINED)
        return;
    if (header->state < STATE_EXITED) { /* afterwards, the result is final */
        header->exit_code = told->exit_code & 255;
        header->signal = told->signal & 127;
        header->reason = told->reason;
        header->has_orphans = told->has_orphans != 0;
        header->error = told->error & 255;
        header->killed = told->killed != 0;
        header->pid = header->pid ?: told->pid & INT32_MAX;
    }
    if (told->state >= STATE_EXITED && header->state < STATE_EXITED) {
        header->exit_ns = now_ns(CLOCK_REALTIME);
        end_stdin(exec);
    }
    if (told->state == STATE_DRAINED)
        header->drained_head = header->head;
    header->state = told->state;
    write_header(exec);
}

static void take_status(const char *data)
{
    static bool has_booted;
    /* The timeout of a saved exec can cause a status before FRAME_RESUME. FRAME_CLOCK would then thaw
     * the programs. The guest sends its status again when it has resumed. */
    if (is_adopting)
        return;
    if (!has_booted) {
        send_frame(FRAME_CLOCK, now_ns(CLOCK_REALTIME), NULL, 0);
        /* Peers wait until now. In a saved machine, FRAME_RESUME would end an earlier stream, and
         * that stream could take the number of the stdin of a saved exec. */
        if (peers_fd >= 0 && !watch(peers_fd, SOURCE_NEW_PEER, 0, EPOLLIN))
            perror("prism: accept connections of the private network");
    }
    has_booted = true;
    if (pwrite(status_fd, data, sizeof(struct guest_status), 0) < 0)
        perror("prism: write the status of the machine");
}

static void copy_console(void)
{
    static size_t total;
    char text[4096];
    ssize_t got = read(console_fd, text, sizeof text);
    if (got == 0)
        unwatch(console_fd);
    if (got > 0 && total < CONSOLE_BYTES_MAX && write(STDERR_FILENO, text, (size_t)got) > 0)
        total += (size_t)got;
}

/* A server that a signal has killed says nothing, and QEMU only reports a broken connection. */
static void report_failed_servers(void)
{
    for (siginfo_t child = {0}; waitid(P_ALL, 0, &child, WEXITED | WNOHANG) == 0 && child.si_pid; child.si_pid = 0)
        if (child.si_uid == getuid() - BRIDGE_USER && child.si_status != 0)
            fprintf(stderr, "prism: the file server virtiofsd has ended with %s %d\n",
                    child.si_code == CLD_EXITED ? "status" : "signal", child.si_status);
}

static _Noreturn void end(void)
{
    for (int left = 16; left > 0; left--)
        copy_console();
    report_failed_servers();
    send_updates();
    exit(0);
}

static bool handle_guest_frame(const struct frame *frame, const char *data)
{
    struct message event;
    struct ring_header header;
    bool is_output = frame->kind == FRAME_STDOUT || frame->kind == FRAME_STDERR;
    struct exec *exec = is_output || frame->kind == FRAME_HEADER ? find_exec(frame->id) : NULL;
    if (is_output && exec && frame->bytes > 0) {
        if ((is_stalled = !reserve_output(exec, frame->bytes)))
            return false;
        append_output(exec, frame->kind == FRAME_STDERR, data, frame->bytes);
    } else if (frame->kind == FRAME_HEADER && exec && frame->bytes == sizeof header)
        take_header(exec, memcpy(&header, data, sizeof header));
    else if (frame->kind == FRAME_MESSAGE && frame->bytes == sizeof event)
        handle_event(memcpy(&event, data, sizeof event));
    else if (frame->kind == FRAME_STATUS && frame->bytes == sizeof(struct guest_status))
        take_status(data);
    else if (frame->kind == FRAME_END)
        end();
    else if (frame->kind == FRAME_HELD || frame->kind == FRAME_RESUMED)
        handle_saving_frame(frame, data);
    else
        handle_stream_frame(frame, data);
    return true;
}

/* ── the loop ─────────────────────────────────────────────────────────────────────────────── */

/* Handle the frames that have arrived. Returns false if one of them must wait for space on the disk. */
static bool read_channel(void)
{
    is_stalled = false;
    if (receive_frames(handle_guest_frame) < 0)
        end();
    return !is_stalled;
}

static void accept_stream(void)
{
    int fd = accept4(streams_fd, NULL, NULL, SOCK_CLOEXEC | SOCK_NONBLOCK);
    uint32_t id = find_free_stream();
    if (fd >= 0 && id != NO_STREAM) {
        open_stream(id, fd, STREAM_READS | STREAM_WRITES | STREAM_OPENS, 0);
        return;
    }
    if (fd >= 0 && write(fd, &(char){ENOBUFS}, 1) != 1) {
        /* The agent no longer waits for the response. */
    }
    close_fd(&fd);
}

/* Pass a connection of another sandbox on to the same port of the guest. */
static void accept_peer(void)
{
    struct sockaddr_in own;
    int ends[2] = {-1, -1}, fd = accept4(peers_fd, NULL, NULL, SOCK_CLOEXEC | SOCK_NONBLOCK);
    uint32_t id = find_free_stream(), purpose;
    if (id != NO_STREAM && getsockname(fd, (struct sockaddr *)&own, &(socklen_t){sizeof own}) == 0 &&
        socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0, ends) == 0 &&
        (purpose = FOR_PEER | ntohs(own.sin_port), write(ends[1], &purpose, sizeof purpose)) > 0 &&
        forward_accepted(ends[1], fd) == 0) {
        open_stream(id, ends[0], STREAM_READS | STREAM_WRITES | STREAM_OPENS, 0);
        handle_stream_event(id, EPOLLIN); /* before data follows the purpose */
        return;
    }
    setsockopt(fd, SOL_SOCKET, SO_LINGER, &(struct linger){.l_onoff = 1}, sizeof(struct linger));
    close_fd(&fd);
    close_fd(&ends[0]);
    close_fd(&ends[1]);
}

static void handle_signals(int signal_fd)
{
    struct signalfd_siginfo info;
    while (read(signal_fd, &info, sizeof info) > 0) {
        if (info.ssi_signo == SIGCHLD)
            end();
        if (info.ssi_signo == SIGINT)
            send_frame(FRAME_END, 0, NULL, 0);
        if (info.ssi_signo == SIGTERM) {
            limit_lease(SHUTDOWN_NS);
            pass_on(&(struct message){.magic = PRISM_MAGIC, .kind = REQUEST_TERMINATE});
        }
    }
}

/* Retry writing the headers for which the disk had no space. Returns whether some are still
 * unsaved. */
static bool save_headers(void)
{
    bool is_left = false;
    for (struct exec *exec = execs; exec < execs + EXECS_MAX; exec++)
        if (exec->used && exec->header_unsaved) {
            write_header(exec);
            exec->update_due |= !exec->header_unsaved;
            is_left |= exec->header_unsaved;
        }
    return is_left;
}

static void handle_agent_requests(void)
{
    for (int left = 64; left > 0 && connection_fd >= 0 && receive_request(handle_agent_request); left--)
        ;
}

/* Notify the guest of expired timeouts. Returns the nanoseconds until the next timeout. */
static uint64_t check_time_limits(void)
{
    uint64_t now = now_ns(CLOCK_MONOTONIC), left = UINT64_MAX;
    /* Handle pending requests first: after a pause, one of them reports the pause and extends the
     * timeouts. */
    handle_agent_requests();
    for (struct exec *exec = execs; exec < execs + EXECS_MAX; exec++) {
        if (!exec->used || !exec->deadline_ns)
            continue;
        if (exec->deadline_ns <= now) { /* an agent that has restarted uses a new connection */
            accept_connection(control_fd);
            handle_agent_requests();
        }
        if (!exec->used || !exec->deadline_ns)
            continue;
        if (exec->deadline_ns <= now) {
            exec->deadline_ns = 0;
            send_frame(FRAME_OVERDUE, exec->number, NULL, 0);
        } else if (exec->deadline_ns - now < left)
            left = exec->deadline_ns - now;
    }
    return left;
}

static _Noreturn void serve(int signal_fd)
{
    for (;;) {
        struct epoll_event events[64];
        if (is_stalled)
            read_channel();
        uint64_t left_ns = check_time_limits(), wait_ms = save_headers() || is_stalled ? RETRY_MS : 60000;
        uint64_t left_ms = (left_ns < lease_left_ns() ? left_ns : lease_left_ns()) / 1000000;
        /* Leave space in the agent's socket for the response to HELLO. All updates are sent after
         * that response anyway. */
        for (int i = 0; hellos > 0 && i < EXECS_MAX; i++)
            execs[i].update_due = false;
        send_updates();
        change_watch(channel_fd, SOURCE_CHANNEL, 0, (is_stalled ? 0 : EPOLLIN) | (flush_channel() ? 0 : EPOLLOUT));
        int count = epoll_wait(epoll_fd, events, 64, (int)(left_ms < wait_ms ? left_ms + 1 : wait_ms));
        for (int i = 0; i < count; i++) {
            uint32_t source = (uint32_t)(events[i].data.u64 >> 32);
            if (source == SOURCE_LISTENER)
                accept_connection(control_fd);
            else if (source == SOURCE_CONNECTION)
                handle_agent_requests();
            else if (source == SOURCE_CHANNEL)
                read_channel();
            else if (source == SOURCE_NEW_PEER)
                accept_peer();
            else if (source == SOURCE_FORWARD)
                handle_forward_event((uint32_t)events[i].data.u64, events[i].events);
            else if (source == SOURCE_NEW_STREAM)
                accept_stream();
            else if (source == SOURCE_STREAM)
                handle_stream_event((uint32_t)events[i].data.u64, events[i].events);
            else if (source == SOURCE_NEW_SAVING)
                accept_saving(saving_fd);
            else if (source == SOURCE_SAVING)
                serve_saving(read_channel);
            else if (source == SOURCE_CONSOLE)
                copy_console();
            else if (source == SOURCE_SIGNAL)
                handle_signals(signal_fd);
        }
        /* After a pause of the sandbox, a request that waits may extend the lease. */
        if (lease_left_ns() == 0)
            handle_agent_requests();
        if (lease_left_ns() == 0)
            end();
    }
}

int run_bridge(const char *descriptors)
{
    sigset_t handled;
    if (strchr(descriptors, ':')) {
        peers_fd = atoi(descriptors);
        descriptors = strchr(descriptors, ':') + 1;
    }
    if (sscanf(descriptors, "%d,%d,%d,%d,%d,%d", &control_fd, &streams_fd, &channel_fd, &status_fd, &saving_fd,
               &console_fd) != 6 || prctl(PR_SET_DUMPABLE, 0) != 0)
        return 2;
    sigemptyset(&handled);
    sigaddset(&handled, SIGCHLD);
    sigaddset(&handled, SIGINT);
    sigaddset(&handled, SIGTERM);
    sigprocmask(SIG_SETMASK, &handled, NULL);
    signal(SIGPIPE, SIG_IGN);
    int signal_fd = signalfd(-1, &handled, SFD_CLOEXEC | SFD_NONBLOCK);
    const struct {
        int fd;
        enum source source;
    } sources[] = {{signal_fd, SOURCE_SIGNAL},   {control_fd, SOURCE_LISTENER}, {streams_fd, SOURCE_NEW_STREAM},
                   {channel_fd, SOURCE_CHANNEL}, {console_fd, SOURCE_CONSOLE},  {saving_fd, SOURCE_NEW_SAVING}};
    epoll_fd = epoll_create1(EPOLL_CLOEXEC);
    for (size_t i = 0; i < sizeof sources / sizeof *sources; i++)
        if (fcntl(sources[i].fd, F_SETFL, O_NONBLOCK) != 0 || !watch(sources[i].fd, sources[i].source, 0, EPOLLIN))
            return 5;
    serve(signal_fd);
}
