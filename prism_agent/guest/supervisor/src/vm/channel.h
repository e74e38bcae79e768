/* The channel between the bridge on the node and the supervisor in a virtual machine: frames on a stream of
 * bytes (docs/adr/0160). The bridge trusts no frame.
 *
 * A saved machine may be resumed with the bridge of another build. After each incompatible change,
 * increase FORMAT in prism_agent/runtime/vm/saving.py. */
#ifndef PRISM_VM_CHANNEL_H
#define PRISM_VM_CHANNEL_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "../protocol.h"

#define CHANNEL_DATA_MAX (64 * 1024)
#define SEED_BYTES 32
/* A flag that is combined with a port in the purpose of a stream. It means that the connection
 * comes from another sandbox (../forward.h). */
#define FOR_PEER (1u << 30)

/* The comment after each name gives the meaning of `id`, and then the data. */
enum frame_kind {
    /* In both directions. */
    FRAME_MESSAGE = 1, /* -, struct message */
    FRAME_END,         /* to the guest: kill all programs, and write the disk. From it: this is done */
    FRAME_DATA,        /* stream, bytes. The next ones follow only after FRAME_TAKEN */
    FRAME_TAKEN,       /* stream */
    FRAME_CLOSE,       /* stream. Its number is free when both ends have sent this */
    /* To the guest. */
    FRAME_OPEN,    /* stream, its purpose (agent.h). Answered like FRAME_DATA */
    FRAME_HANG_UP, /* stream: the agent has closed it, and only what it has sent before follows */
    FRAME_SPEC,    /* -, the next part of the spec of the next exec */
    FRAME_EXEC,    /* stream for stdin or NO_STREAM, struct exec_frame */
    FRAME_CLOCK,   /* nanoseconds since 1970 */
    FRAME_OVERDUE, /* exec: its time limit is over */
    /* To the bridge. */
    FRAME_STDOUT, /* exec, bytes */
    FRAME_STDERR, /* exec, bytes */
    FRAME_HEADER, /* exec, struct ring_header */
    FRAME_STATUS, /* -, struct guest_status */
    /* For saved machines (resuming.h). */
    FRAME_HOLD,      /* to the guest: a number. Freeze the disk and the programs */
    FRAME_HELD,      /* from it: that number, an errno in one byte */
    FRAME_THAW_DISK, /* to the guest */
    FRAME_RESUME,    /* to the guest: nanoseconds since 1970, SEED_BYTES random bytes */
    FRAME_RESUMED,   /* from it: -, an errno in one byte */
};

struct frame {
    uint32_t kind;
    uint32_t bytes;
    uint64_t id;
};

/* The data of FRAME_EXEC. */
struct exec_frame {
    struct message request;
    uint64_t ring_bytes; /* size of the ring file */
};

/* The channel's descriptor. It must be non-blocking. */
extern int channel_fd;

/* Queue a frame. flush_channel() sends it. */
void send_frame(enum frame_kind kind, uint64_t id, const void *data, size_t bytes);
/* Send the content of a file as the spec for the next frame. */
void send_spec(int fd);
/* Send the frames. The guest waits until all are sent, also while the bridge waits for disk space. The
 * bridge never waits. Returns whether all are sent. */
bool flush_channel(void);
/* With `holds`, keep back the frames that are queued from now on. Without it, release them. */
void hold_channel(bool holds);
/* While a frame is handled: return whether bytes of a later one have been read already. */
bool has_further_frames(void);
/* Read once, and handle all complete frames. If `handle` returns false, the next call begins with the same
 * frame. Returns 1 if bytes came, 0 if none did, and -1 if the channel has ended or is not valid. */
int receive_frames(bool (*handle)(const struct frame *, const char *data));

#endif
