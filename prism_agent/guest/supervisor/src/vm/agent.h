/* What the agent uses of a virtual machine, in addition to ../protocol.h. The rules for a change are the
 * same: a machine runs longer than its agent. The agent's side is in prism_agent/runtime/vm. */
#ifndef PRISM_VM_AGENT_H
#define PRISM_VM_AGENT_H

#include <stdint.h>

#include "../protocol.h"

/* On a new connection to the socket for streams, the agent first sends 4 bytes: the number of a port
 * (../forward.h says what follows), or this. Then it waits for one byte: 0, or an errno. */
#define STREAM_FOR_CALLS 0
/* The same, but relative paths begin at the top of the own disk. If the stream breaks, the guest thaws that disk. */
#define STREAM_FOR_DISK 65536

/* Memory for the arguments and the result of a system call. */
#define CALL_BYTES_MAX (1024 * 1024 + 64 * 1024)

/* A system call for the guest to make. `in_bytes` of data follow, which begin the memory of the call. The
 * answer is an int64_t with the result or -errno and, after a success, data from that memory. */
struct call {
    uint32_t number;
    uint32_t pointers; /* a bit for each argument that is an offset in the memory */
    uint32_t in_bytes;
    uint32_t out_offset;
    uint32_t out_bytes;
    uint32_t is_counted; /* the result says how many of `out_bytes` there are */
    int64_t arguments[6];
};

/* The content of the status file: what the guest has last said of itself. It is empty during the boot. */
struct guest_status {
    uint64_t oom_kills;
    uint64_t processes;
    uint64_t disk_bytes;
};

/* The packets on the bridge's socket for saving. An answer begins with an int64_t: 0, or an errno. */
enum saving_kind {
    /* The guest freezes its disk and its programs. Answered with a `struct saved_exec` for each exec. The
     * programs go on at the next packet. The disk is thawed when the connection ends. */
    SAVING_HOLD = 1,
    SAVING_GO_ON = 2,
    /* For a new bridge: with an exec, and the descriptor of its ring. Answered. */
    SAVING_ADOPT = 3,
    /* After that: with the descriptor of the settings (resuming.h). Answered when the programs run. */
    SAVING_RESUME = 4,
};

struct saved_exec {
    uint64_t number;
    uint64_t left_ns; /* of its time limit; 0: none */
    uint32_t stream;  /* of its stdin, or NO_STREAM */
    uint8_t stream_waits, has_input, has_terminal, unused;
    struct ring_header header;
};

struct saving_request {
    uint64_t kind;
    struct saved_exec exec; /* only for SAVING_ADOPT */
};

#endif
