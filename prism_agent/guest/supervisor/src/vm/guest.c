#define _GNU_SOURCE
#include "guest.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/fs.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../connection.h"
#include "../epoll.h"
#include "../forward.h"
#include "../requests.h"
#include "../scan/scan.h"
#include "../shared_directory.h"
#include "../start.h"
#include "agent.h"
#include "init.h"
#include "network.h"
#include "own_disk.h"
#include "resuming.h"
#include "streams.h"

/* The spec of the next exec; -1 if no part of it has arrived. */
static int spec_fd = -1;
/* Set in a process that has frozen the disk. It thaws the disk when its stream ends. */
static bool thaws_disk;

/* ── file calls ───────────────────────────────────────────────────────────────────────────── */

static void transfer_all(void *data, size_t bytes, bool is_write)
{
    for (char *at = data; bytes > 0;) {
        ssize_t done = is_write ? write(0, at, bytes) : read(0, at, bytes);
        if (done <= 0 && thaws_disk)
            ioctl(open(".", O_RDONLY | O_DIRECTORY), FITHAW, 0);
        if (done <= 0)
            _exit(0);
        at += done;
        bytes -= (size_t)done;
    }
}

static int64_t run_scan(int directory, int output, const char *option)
{
    int status;
    pid_t pid = fork();
    if (pid == 0) {
        if (dup2(directory, 0) != 0 || dup2(output, 1) != 1)
            _exit(1);
        close(2);
        _exit(scan(option));
    }
    if (pid < 0 || waitpid(pid, &status, 0) != pid || lseek(output, 0, SEEK_SET) != 0)
        return -1;
    return WIFEXITED(status) ? WEXITSTATUS(status) : 1;
}

/* In a child: make the system calls that the agent asks for on a socket. */
static _Noreturn void serve_calls(int fd, uint32_t purpose)
{
    if (purpose == STREAM_FOR_DISK && fchdir(own_disk_fd) != 0)
        _exit(1);
    /* The result comes right before the data, so that one write sends both. */
    char *memory = (char *)calloc(1, sizeof(int64_t) + CALL_BYTES_MAX) + sizeof(int64_t);
    if ((purpose == STREAM_FOR_CALLS && join_init() != 0) || dup2(fd, 0) != 0 || close_range(1, ~0u, 0) != 0 || memory == (char *)sizeof(int64_t))
        _exit(1);
    sigset_t none;
    sigemptyset(&none);
    sigprocmask(SIG_SETMASK, &none, NULL);
    transfer_all(&(char){0}, 1, true);
    for (struct call call;;) {
        transfer_all(&call, sizeof call, false);
        if (call.in_bytes > CALL_BYTES_MAX || (uint64_t)call.out_offset + call.out_bytes > CALL_BYTES_MAX)
            _exit(1);
        transfer_all(memory, call.in_bytes, false);
        int64_t *a = call.arguments;
        for (int i = 0; i < 6; i++)
            a[i] += call.pointers >> i & 1 ? (int64_t)(intptr_t)memory : 0;
        int64_t result = call.number == CALL_SCAN ? run_scan((int)a[0], (int)a[1], (char *)(intptr_t)a[2])
                                                  : syscall(call.number, a[0], a[1], a[2], a[3], a[4], a[5]);
        if (call.number == SYS_ioctl && result == 0)
            thaws_disk = (unsigned)a[1] == (unsigned)FIFREEZE;
        size_t bytes = result < 0 ? 0 : call.is_counted && result < call.out_bytes ? (size_t)result : call.out_bytes;
        result = result < 0 ? -errno : result;
        char *answer = memcpy(memory + call.out_offset - sizeof result, &result, sizeof result);
        transfer_all(answer, sizeof result + bytes, true);
    }
}

/* ── frames ───────────────────────────────────────────────────────────────────────────────── */

/* Connect a new stream to a port, or to a process that makes system calls. */
static void open_for(uint32_t id, uint32_t purpose)
{
    int ends[2] = {-1, -1}, error = 0;
    pid_t pid;
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends) != 0)
        error = errno;
    else if (purpose & FOR_PEER)
        error = forward_from_peer(&ends[1], purpose & ~FOR_PEER, own_address, member_address);
    else if (purpose != STREAM_FOR_CALLS && purpose != STREAM_FOR_DISK)
        error = forward_socket(&ends[1], purpose);
    else if ((pid = fork()) == 0)
        serve_calls(ends[1], purpose);
    else if (pid < 0)
        error = errno;
    if (error && write(ends[1], &(char){(char)error}, 1) != 1)
        close_fd(&ends[0]);
    close_fd(&ends[1]);
    fcntl(ends[0], F_SETFL, O_NONBLOCK);
    send_frame(FRAME_TAKEN, id, NULL, 0);
    open_stream(id, ends[0], STREAM_READS | STREAM_WRITES, 0);
}

static void start_for_bridge(uint32_t stream, const struct exec_frame *frame)
{
    const struct message *request = &frame->request;
    bool has_pipe = request->b & EXEC_STDIN && !(request->b & EXEC_TERMINAL);
    /* The ring is on the node. This file stays empty, and only has its size. */
    int fds[EXEC_FDS] = {spec_fd, memfd_create("ring", MFD_CLOEXEC), -1, -1}, input = -1, error;
    spec_fd = -1;
    if (ftruncate(fds[1], (off_t)frame->ring_bytes) != 0 ||
        (has_pipe && (pipe2(&fds[2], O_CLOEXEC) != 0 || fchmod(fds[2], 0666) != 0 ||
                      fcntl(fds[3], F_SETFL, O_NONBLOCK) != 0)))
        error = errno;
    else
        error = start_exec(request, fds, has_pipe ? 4 : 2);
    for (int i = 0; i < EXEC_FDS; i++)
        close_fd(&fds[i]);
    if (error)
        send_event(EVENT_ERROR, request->exec, error, REQUEST_EXEC, -1);
    else {
        struct exec *exec = find_exec(request->exec);
        input = exec->stdin_write;
        exec->stdin_write = -1;
        send_frame(FRAME_HEADER, exec->number, &exec->header, sizeof exec->header); /* with its pid */
    }
    if (stream != NO_STREAM)
        open_stream(stream, input, STREAM_WRITES, request->exec);
}

static void set_clock(uint64_t time_ns)
{
    clock_settime(CLOCK_REALTIME, &(struct timespec){(time_t)(time_ns / 1000000000), (long)(time_ns % 1000000000)});
}

static bool handle_bridge_frame(const struct frame *frame, const char *data)
{
    struct exec_frame exec;
    struct exec *overdue = frame->kind == FRAME_OVERDUE ? find_exec(frame->id) : NULL;
    uint32_t purpose;
    thaw_unless_resumed(frame);
    switch (frame->kind) {
    case FRAME_MESSAGE:
        handle_request(memcpy(&exec.request, data, sizeof exec.request), NULL, 0);
        break;
    case FRAME_SPEC:
        if (spec_fd < 0)
            spec_fd = memfd_create("spec", MFD_CLOEXEC);
        if (write(spec_fd, data, frame->bytes) < 0) {
            /* Ignore the error: start_exec() detects that the spec is incomplete. */
        }
        break;
    case FRAME_EXEC:
        start_for_bridge((uint32_t)frame->id, memcpy(&exec, data, sizeof exec));
        break;
    case FRAME_OPEN:
        open_for((uint32_t)frame->id, *(uint32_t *)memcpy(&purpose, data, sizeof purpose));
        break;
    case FRAME_CLOCK:
        set_clock(frame->id);
        break;
    case FRAME_HOLD:
        hold_machine(frame->id);
        break;
    case FRAME_THAW_DISK:
        thaw_disk();
        break;
    case FRAME_RESUME:
        set_clock(frame->id);
        resume_machine(spec_fd, data);
        close_fd(&spec_fd);
        break;
    case FRAME_OVERDUE:
        if (overdue && overdue->pid > 0)
            overdue->deadline_ns = 1;
        break;
    case FRAME_END:
        thaw_disk();
        exit(0);
    default:
        handle_stream_frame(frame, data);
    }
    return true;
}

void serve_bridge(void)
{
    for (int left = 16, got = 1; left > 0 && got > 0; left--)
        if ((got = receive_frames(handle_bridge_frame)) < 0)
            exit(1);
}
