#define _GNU_SOURCE
#include "channel.h"

#include <errno.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "../state.h"

/* The usual size of the send buffer. Above it, the guest waits until the data is sent. A much
 * larger buffer is freed once it is empty. */
#define UNSENT_BYTES_USUAL (256 * 1024)
/* Enough for one frame of each stream, and some large specs. A guest that leaves more data unread
 * is killed. */
#define UNSENT_BYTES_MAX (96 * 1024 * 1024)

int channel_fd = -1;

static char *unsent;
static size_t unsent_begin, unsent_end, unsent_capacity;
/* How many of the unsent bytes may be sent during a hold; SIZE_MAX if there is no hold. */
static size_t sendable_bytes = SIZE_MAX;
static char received[2 * (sizeof(struct frame) + CHANNEL_DATA_MAX)];
static size_t received_bytes, handled_bytes;

static void make_room(size_t bytes)
{
    if (unsent_end + bytes <= unsent_capacity)
        return;
    if (unsent_begin > 0)
        memmove(unsent, unsent + unsent_begin, unsent_end - unsent_begin);
    unsent_end -= unsent_begin;
    unsent_begin = 0;
    if (unsent_end + bytes <= unsent_capacity)
        return;
    unsent_capacity = unsent_end + bytes + UNSENT_BYTES_USUAL;
    if (unsent_capacity > UNSENT_BYTES_MAX || !(unsent = realloc(unsent, unsent_capacity))) {
        fprintf(stderr, "prism: the machine does not read its requests\n");
        _exit(1);
    }
}

void send_frame(enum frame_kind kind, uint64_t id, const void *data, size_t bytes)
{
    struct frame frame = {kind, (uint32_t)bytes, id};
    if (in_machine && unsent_end + sizeof frame + bytes > UNSENT_BYTES_USUAL)
        flush_channel();
    make_room(sizeof frame + bytes);
    memcpy(unsent + unsent_end, &frame, sizeof frame);
    if (bytes > 0)
        memcpy(unsent + unsent_end + sizeof frame, data, bytes);
    unsent_end += sizeof frame + bytes;
}

bool flush_channel(void)
{
    while (unsent_begin < unsent_end) {
        size_t bytes = unsent_end - unsent_begin;
        if (sendable_bytes == 0)
            return true;
        ssize_t done = write(channel_fd, unsent + unsent_begin, bytes < sendable_bytes ? bytes : sendable_bytes);
        if (done > 0 && sendable_bytes != SIZE_MAX)
            sendable_bytes -= (size_t)done;
        if (done > 0)
            unsent_begin += (size_t)done;
        else if (!in_machine)
            return false;
        else
            poll(&(struct pollfd){channel_fd, POLLOUT, 0}, 1, -1);
    }
    unsent_begin = unsent_end = 0;
    if (unsent_capacity > 2 * UNSENT_BYTES_USUAL) {
        free(unsent);
        unsent = NULL;
        unsent_capacity = 0;
    }
    return true;
}

void hold_channel(bool holds)
{
    sendable_bytes = holds ? unsent_end - unsent_begin : SIZE_MAX;
}

bool has_further_frames(void)
{
    return handled_bytes < received_bytes;
}

int receive_frames(bool (*handle)(const struct frame *, const char *data))
{
    size_t room = sizeof received - received_bytes, at = 0;
    ssize_t got = room > 0 ? read(channel_fd, received + received_bytes, room) : 0;
    bool has_ended = room > 0 && (got == 0 || (got < 0 && errno != EAGAIN && errno != EINTR));
    received_bytes += got > 0 ? (size_t)got : 0;
    for (struct frame frame; received_bytes - at >= sizeof frame; at += sizeof frame + frame.bytes) {
        memcpy(&frame, received + at, sizeof frame);
        if (frame.bytes > CHANNEL_DATA_MAX)
            return -1;
        handled_bytes = at + sizeof frame + frame.bytes;
        if (received_bytes < handled_bytes || !handle(&frame, received + at + sizeof frame))
            break;
    }
    memmove(received, received + at, received_bytes - at);
    received_bytes -= at;
    return has_ended ? -1 : got > 0;
}

void send_spec(int fd)
{
    static char part[CHANNEL_DATA_MAX];
    ssize_t got;
    for (off_t at = 0; (got = pread(fd, part, sizeof part, at)) > 0; at += got)
        send_frame(FRAME_SPEC, 0, part, (size_t)got);
}
