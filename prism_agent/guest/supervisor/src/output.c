#define _GNU_SOURCE
#include "output.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <sys/ioctl.h>
#include <sys/param.h>
#include <time.h>
#include <unistd.h>

#include "epoll.h"
#include "rate.h"
#include "vm/channel.h"

/* The disk space of a ring doubles from the first size to the second, and then grows by the second.
 * Most execs write little, and a sandbox keeps hundreds of rings. */
#define ALLOCATE_BYTES_MIN 4096
#define ALLOCATE_BYTES_MAX (128 * 1024)
/* The size of a read if the kernel counts no output. A terminal can have some nevertheless. */
#define PROBE_BYTES 256
/* A trickle is this many reads of one pipe in a row, each below this size, and each within this
 * time after the last. No client answers so fast, so a dialogue is no trickle. */
#define TRICKLE_READS 8
#define TRICKLE_BYTES 256
#define TRICKLE_GAP_NS 100000
/* The time for which the pipe then gathers output. */
#define GATHER_NS 1000000

static char read_buffer[READ_BYTES];
/* The pipe and the time of the last read, and how many reads of a trickle have led up to it. */
static struct {
    const struct output_pipe *pipe;
    uint64_t time_ns;
    unsigned reads;
} trickle;

/* ── ring files ───────────────────────────────────────────────────────────────────────────── */

void write_header(struct exec *exec)
{
    if (in_machine) {
        send_frame(FRAME_HEADER, exec->number, &exec->header, sizeof exec->header);
        return;
    }
    exec->header.begin++;
    exec->header.end = exec->header.begin;
    exec->header_unsaved = pwrite(exec->ring, &exec->header, sizeof exec->header, 0) !=
                           (ssize_t)sizeof exec->header;
}

void read_exec_error(struct exec *exec)
{
    int error = 0;
    if (read(exec->exec_error, &error, sizeof error) != (ssize_t)sizeof error)
        return;
    exec->header.error = error;
    exec->header.reason = error == ENOENT || error == ENOTDIR ? REASON_NOT_FOUND : REASON_NOT_EXECUTABLE;
}

static off_t file_position(const struct exec *exec, uint64_t offset)
{
    return (off_t)(RING_HEADER_BYTES + offset % exec->header.capacity);
}

/* Read or write `length` bytes at a logical offset, in two parts if they cross the file's end. */
static bool transfer(struct exec *exec, uint64_t offset, char *bytes, size_t length, bool write)
{
    while (length > 0) {
        size_t until_end = (size_t)(exec->header.capacity - offset % exec->header.capacity);
        size_t part = length < until_end ? length : until_end;
        ssize_t done = write ? pwrite(exec->ring, bytes, part, file_position(exec, offset))
                             : pread(exec->ring, bytes, part, file_position(exec, offset));
        if (done <= 0)
            return false;
        bytes += done;
        offset += (uint64_t)done;
        length -= (size_t)done;
    }
    return true;
}

/* Drop the oldest records until the ring can grow to `head`. The new tail is written to the file
 * before any data is overwritten, so that a reader can detect that it read overwritten data. */
static void drop_oldest(struct exec *exec, uint64_t head)
{
    struct ring_header *header = &exec->header;
    bool dropped = false;
    while (head - header->tail > header->capacity) {
        struct record_header oldest;
        dropped = true;
        if (!transfer(exec, header->tail, (char *)&oldest, sizeof oldest, false) ||
            oldest.bytes > READ_BYTES || header->tail + sizeof oldest + oldest.bytes > header->head) {
            header->tail = header->head;
            break;
        }
        header->tail += sizeof oldest + oldest.bytes;
    }
    if (dropped)
        write_header(exec);
}

/* Allocate disk space for the ring up to `head`. This is done before output is read from the pipe,
 * so that a full disk delays the exec but loses no output. */
static bool allocate(struct exec *exec, uint64_t head)
{
    bool has_space = true;
    while (has_space && exec->allocated < head && exec->allocated < exec->header.capacity) {
        uint64_t step = MIN(MAX(exec->allocated, ALLOCATE_BYTES_MIN), ALLOCATE_BYTES_MAX);
        step = MIN(step, exec->header.capacity - exec->allocated);
        if (fallocate(exec->ring, 0, RING_HEADER_BYTES + (off_t)exec->allocated, (off_t)step) != 0 &&
            errno != EOPNOTSUPP && errno != ENOSYS)
            has_space = false;
        else
            exec->allocated += step;
    }
    /* Clients would otherwise wait without knowing why. */
    if (exec->header.waits_for_space == has_space) {
        exec->header.waits_for_space = !has_space;
        exec->update_due = true;
        write_header(exec);
    }
    return has_space;
}

bool reserve_output(struct exec *exec, size_t bytes)
{
    return in_machine || allocate(exec, exec->header.head + sizeof(struct record_header) + bytes);
}

bool append_output(struct exec *exec, int stream, const char *data, size_t bytes)
{
    struct ring_header *header = &exec->header;
    struct record_header record = {(uint32_t)bytes, stream ? STREAM_STDERR : STREAM_STDOUT,
                                   header->sequence += bytes, now_ns(CLOCK_REALTIME)};
    uint64_t head = header->head + sizeof record + bytes;
    if (in_machine) {
        send_frame(stream ? FRAME_STDERR : FRAME_STDOUT, exec->number, data, bytes);
        header->head = head;
        return true;
    }
    drop_oldest(exec, head);
    /* If the disk fails, these bytes are lost; readers see a gap in the sequence numbers. */
    if (!transfer(exec, header->head, (char *)&record, sizeof record, true) ||
        !transfer(exec, header->head + sizeof record, (char *)data, bytes, true))
        return false;
    header->head = head;
    write_header(exec);
    if (exec->wait_offset >= 0 && (uint64_t)exec->wait_offset < head) {
        exec->wait_offset = -1;
        exec->update_due = true;
    }
    return true;
}

/* ── pipes ────────────────────────────────────────────────────────────────────────────────── */

void close_output(struct output_pipe *pipe)
{
    /* A terminal's master has other descriptors: closing this one does not remove it from epoll. */
    if (pipe->watched)
        unwatch(pipe->fd);
    close_fd(&pipe->fd);
    pipe->watched = false;
    pipe->pending = 0;
}

void set_output_watched(struct exec *exec, int stream, bool watched)
{
    struct output_pipe *pipe = &exec->pipes[stream];
    uint32_t index = (uint32_t)(exec - execs) * 2 + (uint32_t)stream;
    if (pipe->fd < 0 || pipe->watched == watched)
        return;
    if (watched)
        pipe->watched = watch(pipe->fd, SOURCE_OUTPUT, index, EPOLLIN);
    else {
        unwatch(pipe->fd);
        pipe->watched = false;
    }
}

void check_drained(struct exec *exec)
{
    if (exec->header.state != STATE_EXITED || exec->pipes[0].pending > 0 || exec->pipes[1].pending > 0)
        return;
    exec->header.state = STATE_DRAINED;
    exec->header.drained_head = exec->header.head;
    /* Background processes may still write. That output is kept for the logs; no client waits for
     * it. */
    if (!exec->keeps_window)
        exec->window = WINDOW_OVERWRITE;
    /* A full window may have paused the pipes, before their end was read. */
    set_output_watched(exec, 0, true);
    set_output_watched(exec, 1, true);
    exec->update_due = true;
    write_header(exec);
    /* The program of this terminal has ended. Closing the master sends a hangup to its background
     * processes. */
    if (exec->terminal)
        close_output(&exec->pipes[0]);
}

/* Return how many bytes to read from a pipe, and so to allocate before; 0 at the end of the pipe. */
static size_t next_read_bytes(const struct exec *exec, int fd)
{
    struct pollfd end = {fd, POLLIN, 0};
    int waiting = 0;
    /* On a full disk, both streams ask for the same size. Otherwise one would end the other's wait. */
    if (in_machine || exec->header.waits_for_space || exec->allocated >= ALLOCATE_BYTES_MAX ||
        ioctl(fd, FIONREAD, &waiting) != 0)
        return READ_BYTES;
    if (waiting > 0)
        return MIN((size_t)waiting, READ_BYTES);
    return !exec->terminal && poll(&end, 1, 0) == 1 && end.revents == POLLHUP ? 0 : PROBE_BYTES;
}

static bool end_output(struct exec *exec, struct output_pipe *pipe)
{
    close_output(pipe);
    exec->update_due |= exec->header.state == STATE_DRAINED;
    check_drained(exec);
    return false;
}

static void count_read(const struct output_pipe *pipe, size_t bytes)
{
    uint64_t now = now_ns(CLOCK_MONOTONIC);
    bool continues = pipe == trickle.pipe && now - trickle.time_ns < TRICKLE_GAP_NS;
    trickle.reads = continues && bytes < TRICKLE_BYTES ? trickle.reads + 1 : 0;
    trickle.pipe = pipe;
    trickle.time_ns = now;
}

void gather_output(bool has_other_work)
{
    if (trickle.reads < TRICKLE_READS && !has_other_work)
        return;
    trickle.reads = 0;
    if (!has_other_work)
        nanosleep(&(struct timespec){0, GATHER_NS}, NULL);
}

bool copy_output(struct exec *exec, int stream)
{
    struct output_pipe *pipe = &exec->pipes[stream];
    struct ring_header *header = &exec->header;
    if (pipe->fd < 0)
        return false;
    size_t length = next_read_bytes(exec, pipe->fd);
    if (length == 0)
        return end_output(exec, pipe);
    if (exec->window >= 0) {
        int64_t left = exec->window - (int64_t)header->head - (int64_t)sizeof(struct record_header);
        length = left < (int64_t)length ? (left > 0 ? (size_t)left : 0) : length;
    }
    if (length > 0 && (length = rate_available(length)) == 0)
        exec->throttled = true;
    /* Only resume_output() clears `disk_full`. If a smaller read of one stream cleared it, the
     * other stream would stay unwatched. */
    if (length > 0 && !exec->disk_full && !reserve_output(exec, length))
        exec->disk_full = true;
    if (length == 0 || exec->disk_full) {
        set_output_watched(exec, stream, false);
        return false;
    }
    ssize_t got = read(pipe->fd, read_buffer, length);
    if (got < 0 && (errno == EAGAIN || errno == EINTR)) {
        pipe->pending = 0;
        set_output_watched(exec, stream, true);
        check_drained(exec);
        return false;
    }
    if (got <= 0)
        return end_output(exec, pipe);
    if (!append_output(exec, stream, read_buffer, (size_t)got)) {
        exec->disk_full = true;
        return false;
    }
    rate_consume((size_t)got);
    count_read(pipe, (size_t)got);
    pipe->pending -= pipe->pending < got ? pipe->pending : got;
    check_drained(exec);
    return true;
}

void copy_pending_output(struct exec *exec)
{
    for (int stream = 0; stream < 2; stream++)
        while (exec->pipes[stream].pending > 0 && copy_output(exec, stream))
            ;
}

void resume_output(struct exec *exec)
{
    exec->disk_full = exec->throttled = false;
    copy_pending_output(exec);
    /* The streams take turns, because one of them can use up the whole window or rate. */
    for (int i = 0, stream = exec->next_stream; i < 2; i++, stream = !stream)
        if (!exec->pipes[stream].watched && copy_output(exec, stream))
            exec->next_stream = !stream;
    for (int stream = 0; stream < 2; stream++)
        if (exec->window < 0 || exec->window > (int64_t)(exec->header.head + sizeof(struct record_header)))
            set_output_watched(exec, stream, !exec->disk_full && !exec->throttled);
}
