/* Streams on the channel. Each connects a descriptor of the bridge with a descriptor in the guest.
 * When one descriptor ends, the other gets all remaining data and is closed. Only the bridge
 * chooses the stream numbers. */
#ifndef PRISM_VM_STREAMS_H
#define PRISM_VM_STREAMS_H

#include "channel.h"

/* Enough for the stdin of all execs, 256 forwards, and file calls. */
#define STREAMS_MAX 1024
#define NO_STREAM STREAMS_MAX

enum stream_flag {
    STREAM_READS = 1,  /* read from the descriptor */
    STREAM_WRITES = 2, /* write to it */
    STREAM_OPENS = 4,  /* send the first data as FRAME_OPEN */
    STREAM_WAITS = 8,  /* begin with a wait for FRAME_TAKEN */
};

/* Return the number for a new stream, or NO_STREAM. */
uint32_t find_free_stream(void);
bool is_free_stream(uint32_t id);
/* Return the open stream for the stdin of an exec, or NO_STREAM; and whether it waits for FRAME_TAKEN. */
uint32_t find_stream_of(uint64_t exec, bool *waits);
/* In the bridge: return whether a pipe has stdin of an exec that was not sent to the guest yet. */
bool has_waiting_input(void);
/* In a guest that has a new bridge: end all streams without a frame, except for the stdin of running execs. */
void forget_streams(void);
/* Open a stream, which takes ownership of a non-blocking descriptor. With the descriptor -1, the
 * stream ends at once. `exec` is the number of the exec whose stdin it is, or 0. */
void open_stream(uint32_t id, int fd, unsigned flags, uint64_t exec);
/* End the stdin of an exec. */
void close_stream_of(uint64_t exec);
/* Handle FRAME_DATA, FRAME_TAKEN, FRAME_CLOSE and FRAME_HANG_UP, and ignore all others. */
void handle_stream_frame(const struct frame *frame, const char *data);
void handle_stream_event(uint32_t id, uint32_t events);

#endif
