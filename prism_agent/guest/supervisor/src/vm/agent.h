/* The protocol between the agent and a virtual machine, in addition to ../protocol.h. The same
 * compatibility rules apply, because a machine can outlive its agent. The agent's side is in
 * prism_agent/runtime/vm. */
#ifndef PRISM_VM_AGENT_H
#define PRISM_VM_AGENT_H

#include <stdint.h>

#include "../protocol.h"

/* On a new connection to the socket for streams, the agent first sends 4 bytes: a port number
 * (../forward.h describes the rest), or this value for system calls. Then it waits for one byte: 0,
 * or an errno. */
#define STREAM_FOR_CALLS 0
/* Like STREAM_FOR_CALLS, but relative paths start at the top of the sandbox's disk. If the stream
 * ends while its process has frozen that disk, the guest thaws the disk. */
#define STREAM_FOR_DISK 65536

/* Memory for the arguments and the result of a system call. */
#define CALL_BYTES_MAX (1024 * 1024 + 64 * 1024)

/* In place of the number of a system call: run ../scan/scan.h. The arguments are the descriptors of
 * a directory and of a file for the output, and the option. The result is the exit status. */
#define CALL_SCAN 65536

/* A system call for the guest to make. It is followed by `in_bytes` of data, which are copied to
 * the start of the call's memory. The response is an int64_t with the result or -errno and, on
 * success, data from that memory. */
struct call {
    uint32_t number;
    uint32_t pointers; /* a bit for each argument that is an offset in the memory */
    uint32_t in_bytes;
    uint32_t out_offset;
    uint32_t out_bytes;
    uint32_t is_counted; /* whether the result is the number of valid bytes in `out_bytes` */
    int64_t arguments[6];
};

/* The content of the status file: the last status that the guest has reported. The file is empty
 * during the boot. */
struct guest_status {
    uint64_t oom_kills;
    uint64_t processes;
    uint64_t disk_bytes;
};

/* The requests on the bridge's socket for saving. A response begins with an int64_t: 0, or an
 * errno. */
enum saving_kind {
    /* The guest freezes its disk and its programs. The response has a `struct saved_exec` for each
     * exec. The programs resume at the next request. The disk is thawed when the connection
     * ends.
     *
     * A saved machine lacks the stdin that waits on the node. If there is some, the response is
     * EINPROGRESS, and the agent can try again. If it ends the hold by shutting down its side of the
     * connection, it gets that error for stdin that has come since the response. */
    SAVING_HOLD = 1,
    SAVING_GO_ON = 2,
    /* Sent to a new bridge, with an exec and the descriptor of its ring. It has a response. */
    SAVING_ADOPT = 3,
    /* Sent after SAVING_ADOPT, with the descriptor of the settings (resuming.h). The response comes
     * when the programs run. */
    SAVING_RESUME = 4,
};

struct saved_exec {
    uint64_t number;
    uint64_t left_ns; /* time until its timeout; 0: it has none */
    uint32_t stream;  /* the stream of its stdin, or NO_STREAM */
    uint8_t stream_waits, has_input, has_terminal, unused;
    struct ring_header header;
};

struct saving_request {
    uint64_t kind;
    struct saved_exec exec; /* only for SAVING_ADOPT */
};

#endif
