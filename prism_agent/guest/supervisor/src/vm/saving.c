#define _GNU_SOURCE
#include "saving.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <string.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

#include "../epoll.h"
#include "../output.h"
#include "../requests.h"
#include "agent.h"
#include "streams.h"

#define POLL_MS 100

bool is_adopting;
static int saving_fd = -1;
/* The number of the last FRAME_HOLD. The response to an earlier one may still arrive. */
static uint64_t holds;
static bool awaits_hold, awaits_resume, has_frozen_disk;

static void release_disk(void)
{
    if (has_frozen_disk)
        send_frame(FRAME_THAW_DISK, 0, NULL, 0);
    has_frozen_disk = false;
}

static void end_saving(void)
{
    release_disk();
    awaits_hold = awaits_resume = false;
    close_fd(&saving_fd);
}

void accept_saving(int listen_fd)
{
    end_saving();
    saving_fd = accept4(listen_fd, NULL, NULL, SOCK_CLOEXEC | SOCK_NONBLOCK);
    if (!watch(saving_fd, SOURCE_SAVING, 0, EPOLLIN))
        end_saving();
}

static void answer(int64_t error, bool with_execs)
{
    static struct {
        int64_t error;
        struct saved_exec execs[EXECS_MAX];
    } packet;
    struct saved_exec *saved = packet.execs;
    uint64_t now = now_ns(CLOCK_MONOTONIC);
    packet.error = error;
    for (const struct exec *exec = execs; with_execs && exec < execs + EXECS_MAX; exec++) {
        if (!exec->used)
            continue;
        bool waits = false;
        uint32_t stream = find_stream_of(exec->number, &waits);
        uint64_t left_ns = !exec->deadline_ns ? 0 : exec->deadline_ns > now ? exec->deadline_ns - now : 1;
        *saved++ = (struct saved_exec){exec->number, left_ns, stream, waits, exec->stdin_write >= 0,
                                       exec->terminal, 0, exec->header};
    }
    if (send(saving_fd, &packet, (size_t)((char *)saved - (char *)&packet), MSG_NOSIGNAL) < 0)
        end_saving();
}

/* ── saving ───────────────────────────────────────────────────────────────────────────────── */

/* Only read the guest's last frames, until the agent sends its next request. So the exec table
 * matches the guest's table at the moment at which the guest is saved. */
static void hold(bool (*read_channel)(void))
{
    struct pollfd fds[2] = {{saving_fd, POLLIN | POLLRDHUP, 0}, {channel_fd, 0, 0}};
    release_disk(); /* of an earlier attempt */
    if (has_waiting_input()) {
        answer(EINPROGRESS, false);
        return;
    }
    send_frame(FRAME_HOLD, ++holds, NULL, 0);
    hold_channel(true);
    awaits_hold = has_frozen_disk = true;
    while (saving_fd >= 0 && !fds[0].revents) {
        bool reads = awaits_hold && read_channel();
        fds[1].events = (short)((reads ? POLLIN : 0) | (flush_channel() ? 0 : POLLOUT));
        poll(fds, 2, POLL_MS);
        if (lease_left_ns() == 0 || fds[1].revents & POLLHUP)
            end_saving();
    }
    if (saving_fd >= 0 && fds[0].revents & POLLRDHUP && has_waiting_input())
        answer(EINPROGRESS, false);
    awaits_hold = false;
    hold_channel(false);
    send_frame(FRAME_CLOCK, now_ns(CLOCK_REALTIME), NULL, 0); /* this also thaws the programs */
}

/* ── resuming ─────────────────────────────────────────────────────────────────────────────── */

/* Enter an exec in the table. Another node may have written `saved`. Returns 0 or an errno. */
static int adopt_exec(const struct saved_exec *saved, int *ring)
{
    const struct ring_header *header = &saved->header;
    struct exec *exec = execs;
    struct stat file;
    int input[2] = {-1, -1};
    while (exec < execs + EXECS_MAX && exec->used)
        exec++;
    if (exec == execs + EXECS_MAX || saved->number == 0 || find_exec(saved->number) || fstat(*ring, &file) != 0 ||
        file.st_size < RING_HEADER_BYTES + RING_BYTES_MIN ||
        header->capacity != (uint64_t)file.st_size - RING_HEADER_BYTES || header->head > INT64_MAX / 2 ||
        header->tail > header->head || header->head - header->tail > header->capacity ||
        header->state < STATE_RUNNING || header->state > STATE_DRAINED || saved->left_ns > INT64_MAX ||
        (saved->stream != NO_STREAM && !is_free_stream(saved->stream)))
        return EBADMSG;
    if (saved->stream != NO_STREAM) {
        if (pipe2(input, O_CLOEXEC | O_NONBLOCK) != 0)
            return errno;
        open_stream(saved->stream, input[0], STREAM_READS | (saved->stream_waits ? STREAM_WAITS : 0), saved->number);
    }
    if (!saved->has_input)
        close_fd(&input[1]);
    *exec = new_exec(saved->number, saved->has_terminal);
    exec->used = true;
    exec->ring = *ring;
    exec->header = *header;
    exec->stdin_write = input[1];
    exec->deadline_ns = saved->left_ns ? now_ns(CLOCK_MONOTONIC) + saved->left_ns : 0;
    *ring = -1;
    is_adopting = true;
    write_header(exec);
    return 0;
}

static int resume(int settings)
{
    char seed[SEED_BYTES];
    if (getrandom(seed, sizeof seed, 0) != (ssize_t)sizeof seed)
        return errno;
    send_spec(settings);
    send_frame(FRAME_RESUME, now_ns(CLOCK_REALTIME), seed, sizeof seed);
    awaits_resume = true;
    is_adopting = false;
    return 0;
}

void serve_saving(bool (*read_channel)(void))
{
    union {
        char bytes[CMSG_SPACE(sizeof(int))];
        struct cmsghdr align;
    } control;
    struct saving_request request = {0};
    struct msghdr header = {.msg_iov = &(struct iovec){&request, sizeof request}, .msg_iovlen = 1,
                            .msg_control = &control, .msg_controllen = sizeof control.bytes};
    int fd = -1, error = 0;
    ssize_t length = recvmsg(saving_fd, &header, MSG_CMSG_CLOEXEC);
    if (length < 0 && errno == EAGAIN)
        return;
    if (length > 0 && CMSG_FIRSTHDR(&header))
        memcpy(&fd, CMSG_DATA(CMSG_FIRSTHDR(&header)), sizeof fd);
    if (length <= 0)
        end_saving();
    else if (request.kind == SAVING_HOLD)
        hold(read_channel);
    else if (request.kind == SAVING_ADOPT)
        answer(adopt_exec(&request.exec, &fd), false);
    else if (request.kind == SAVING_RESUME && (error = resume(fd)))
        answer(error, false);
    close_fd(&fd);
}

void handle_saving_frame(const struct frame *frame, const char *data)
{
    bool is_held = frame->kind == FRAME_HELD && awaits_hold && frame->id == holds;
    if (frame->bytes != 1 || !(is_held || (frame->kind == FRAME_RESUMED && awaits_resume)))
        return;
    awaits_hold = awaits_resume = false;
    /* The pipe may have been empty only for a moment, between two parts of a long input. */
    answer(is_held && !data[0] && has_waiting_input() ? EINPROGRESS : (unsigned char)data[0], is_held);
}
