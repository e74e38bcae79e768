#define _GNU_SOURCE
#include "streams.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <unistd.h>

#include "../epoll.h"
#include "../state.h"

/* Larger than the buffer of the agent's socket. */
#define REST_BYTES (4 * 1024 * 1024)

static struct stream {
    bool used;
    int fd; /* -1: FRAME_CLOSE was sent */
    unsigned flags;
    uint64_t exec;
    uint32_t events; /* the watched events; 0: it is not in the epoll set */
    bool waits;      /* whether it waits for FRAME_TAKEN */
    bool hung_up;    /* the peer of the descriptor has closed it */
    char *unwritten; /* the rest of the last FRAME_DATA, or NULL */
    size_t begin, end;
} streams[STREAMS_MAX];

static char buffer[CHANNEL_DATA_MAX];

static void drop_unwritten(struct stream *stream)
{
    free(stream->unwritten);
    stream->unwritten = NULL;
}

static void close_stream(struct stream *stream)
{
    if (stream->fd < 0)
        return;
    if (stream->events)
        unwatch(stream->fd);
    stream->events = 0;
    close_fd(&stream->fd);
    drop_unwritten(stream);
    send_frame(FRAME_CLOSE, (uint64_t)(stream - streams), NULL, 0);
}

static void update_watch(struct stream *stream)
{
    uint32_t id = (uint32_t)(stream - streams), events = stream->unwritten ? EPOLLOUT : 0;
    if (stream->flags & STREAM_READS && !stream->waits)
        events |= EPOLLIN;
    else if (!in_machine && stream->flags & STREAM_WRITES && !stream->hung_up)
        events |= EPOLLHUP;
    if (stream->fd < 0 || events == stream->events)
        return;
    if (!events)
        unwatch(stream->fd);
    else if (stream->events)
        change_watch(stream->fd, SOURCE_STREAM, id, events);
    else if (!watch(stream->fd, SOURCE_STREAM, id, events)) {
        close_stream(stream);
        return;
    }
    stream->events = events;
}

uint32_t find_free_stream(void)
{
    uint32_t id = 0;
    while (id < STREAMS_MAX && streams[id].used)
        id++;
    return id;
}

bool is_free_stream(uint32_t id)
{
    return id < STREAMS_MAX && !streams[id].used;
}

uint32_t find_stream_of(uint64_t exec, bool *waits)
{
    for (uint32_t id = 0; id < STREAMS_MAX; id++)
        if (streams[id].used && streams[id].exec == exec && streams[id].fd >= 0)
            return *waits = streams[id].waits, id;
    return NO_STREAM;
}

bool has_waiting_input(void)
{
    int bytes = 0;
    for (const struct stream *stream = streams; stream < streams + STREAMS_MAX; stream++)
        if (stream->used && stream->exec && stream->fd >= 0 && (ioctl(stream->fd, FIONREAD, &bytes) != 0 || bytes > 0))
            return true;
    return false;
}

void forget_streams(void)
{
    for (struct stream *stream = streams; stream < streams + STREAMS_MAX; stream++) {
        const struct exec *exec = stream->used && stream->fd >= 0 && stream->exec ? find_exec(stream->exec) : NULL;
        if (!stream->used || (exec && exec->header.state < STATE_EXITED))
            continue;
        if (stream->events)
            unwatch(stream->fd);
        close_fd(&stream->fd);
        drop_unwritten(stream);
        stream->used = false;
    }
}

void open_stream(uint32_t id, int fd, unsigned flags, uint64_t exec)
{
    streams[id] = (struct stream){.used = true, .fd = fd, .flags = flags, .exec = exec,
                                  .waits = flags & STREAM_WAITS};
    if (fd < 0)
        send_frame(FRAME_CLOSE, id, NULL, 0);
    update_watch(&streams[id]);
}

void close_stream_of(uint64_t exec)
{
    for (int id = 0; id < STREAMS_MAX; id++)
        if (streams[id].used && streams[id].exec == exec)
            close_stream(&streams[id]);
}

/* Write data, and return how many bytes were written or discarded. */
static size_t write_some(struct stream *stream, const char *data, size_t bytes)
{
    ssize_t done = write(stream->fd, data, bytes);
    if (done >= 0)
        return (size_t)done;
    if (errno == EAGAIN || errno == EINTR)
        return 0;
    /* A socket may still have data to read, so it is closed only after that data. */
    if (!(stream->flags & STREAM_READS))
        close_stream(stream);
    return bytes;
}

static void report_taken(struct stream *stream)
{
    drop_unwritten(stream);
    if (stream->fd >= 0)
        send_frame(FRAME_TAKEN, (uint64_t)(stream - streams), NULL, 0);
}

static void take_data(struct stream *stream, const char *data, size_t bytes)
{
    if (stream->unwritten || !(stream->flags & STREAM_WRITES)) {
        close_stream(stream); /* the peer violates the protocol */
        return;
    }
    size_t done = write_some(stream, data, bytes);
    if (done == bytes)
        report_taken(stream);
    else if (!(stream->unwritten = malloc(bytes - done)))
        close_stream(stream);
    else {
        memcpy(stream->unwritten, data + done, bytes - done);
        stream->begin = 0;
        stream->end = bytes - done;
    }
}

void handle_stream_frame(const struct frame *frame, const char *data)
{
    if (frame->id >= STREAMS_MAX || !streams[frame->id].used)
        return;
    struct stream *stream = &streams[frame->id];
    if (frame->kind == FRAME_CLOSE) {
        close_stream(stream);
        stream->used = false;
    } else if (stream->fd < 0)
        return;
    else if (frame->kind == FRAME_DATA)
        take_data(stream, data, frame->bytes);
    else if (frame->kind == FRAME_TAKEN)
        stream->waits = false;
    else if (frame->kind == FRAME_HANG_UP && in_machine)
        /* Enlarge the buffer to accept all remaining data, so that the end is noticed even if the
         * program does not read. */
        setsockopt(stream->fd, SOL_SOCKET, SO_SNDBUFFORCE, &(int){REST_BYTES}, sizeof(int));
    update_watch(stream);
}

static void read_stream(struct stream *stream)
{
    ssize_t got = read(stream->fd, buffer, sizeof buffer);
    if (got > 0) {
        enum frame_kind kind = stream->flags & STREAM_OPENS ? FRAME_OPEN : FRAME_DATA;
        send_frame(kind, (uint64_t)(stream - streams), buffer, (size_t)got);
        stream->flags &= ~(unsigned)STREAM_OPENS;
        stream->waits = true;
    } else if (got == 0 || (errno != EAGAIN && errno != EINTR)) {
        if (stream->flags & STREAM_OPENS) { /* the guest does not know of it */
            close_fd(&stream->fd);
            drop_unwritten(stream);
            stream->used = false;
        }
        close_stream(stream);
    }
}

void handle_stream_event(uint32_t id, uint32_t events)
{
    struct stream *stream = &streams[id];
    if (!stream->used || stream->fd < 0)
        return;
    if (stream->unwritten) {
        stream->begin += write_some(stream, stream->unwritten + stream->begin, stream->end - stream->begin);
        /* A terminal without a reader accepts nothing, but reports no error either. */
        if (stream->begin == stream->end || events & EPOLLHUP)
            report_taken(stream);
    }
    if (stream->fd >= 0 && stream->flags & STREAM_READS && !stream->waits)
        read_stream(stream);
    else if (stream->fd >= 0 && events & EPOLLHUP && !in_machine && !stream->hung_up) {
        stream->hung_up = true;
        send_frame(FRAME_HANG_UP, id, NULL, 0);
    }
    update_watch(stream);
}
