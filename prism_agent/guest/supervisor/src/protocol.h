/* Protocol between the agent and the supervisor. `make proto` generates the agent's side,
 * prism_agent/guest/supervisor/wire.py, from this file.
 *
 * Both run on the same machine, so integers use its byte order. Each message is one packet of a
 * SOCK_SEQPACKET socket. Output of execs does not use the socket: the supervisor writes it into the
 * exec's ring file, which the agent reads. Messages only report that there is new output.
 *
 * A supervisor runs as long as its sandbox, so it meets older and newer agents. They agree on the
 * lower of their versions in HELLO. The rules for a change:
 *
 * 1. Only add. No number, limit, field or meaning ever changes or goes away.
 * 2. Raise PRISM_VERSION. Write "Since version N." in the comment of a new request or flag: the agent
 *    then refuses to send it to an older supervisor.
 * 3. The supervisor does something new only if a new request or flag asks for it. An older agent
 *    ignores events that it does not know, and takes an unknown reason for REASON_NONE.
 * 4. Only `struct ring_header` can grow, at its end. A new field is 0 in the rings of an older
 *    supervisor. `begin` and `end` do not protect it. There are no new states and streams.
 *
 * tests/unit/agent/guest/supervisor/versions has each version, and a test compares them with this file. */
#ifndef PRISM_PROTOCOL_H
#define PRISM_PROTOCOL_H

#include <stdint.h>

#define PRISM_MAGIC 0x314d5350u /* "PSM1" */
#define PRISM_VERSION 7
/* The oldest version that this release speaks. Data of format 1 has it, in running sandboxes and in
 * saved machines. An agent stops a sandbox whose version it does not speak, and keeps its files. */
#define PRISM_VERSION_MIN 5

/* Size of the exec table: running execs, and ended ones that the agent has not yet forgotten. */
#define EXECS_MAX 640
/* Size and number of the strings of a spec. Linux takes 2 MiB of arguments and environment, with 9
 * bytes for an empty string. */
#define SPEC_BYTES_MAX (4 * 1024 * 1024)
#define SPEC_STRINGS_MAX (256 * 1024)
#define RING_HEADER_BYTES 4096
/* Larger than a record with READ_BYTES of data, or a record would overwrite its own start. */
#define RING_BYTES_MIN (128 * 1024)
#define RING_BYTES_MAX (1024 * 1024 * 1024)
#define READ_BYTES (64 * 1024)
#define OUTPUT_BYTES_PER_S_MAX (1ll << 34)
#define LEASE_NS_MAX 86400000000000ll
/* Data in one frame of a forwarded connection. */
#define FRAME_BYTES_MAX (64 * 1024)
/* Ports in one PORTS event. */
#define PORTS_MAX 12
/* The part of the arguments of a process that EXEC_LIST shows. */
#define LIST_ARGV_BYTES 256
/* The offset of REQUEST_WINDOW that means no limit. */
#define WINDOW_OVERWRITE (-1)

/* Names in the shared directory: see shared_directory.h. */
#define SHARED_CONTROL "control"
#define SHARED_SPEC ".spec"
#define SHARED_RING ".ring"
#define SHARED_STDIN ".in"
#define SHARED_PORT ".port"

/* Requests of the agent. After each name: the fields of `struct message` that it uses, in the order
 * exec, a, b; a dash is an unused field. */
enum request_kind {
    /* -, PRISM_VERSION of the agent. Answered by HELLO, and by an UPDATE for each exec
     * in the table. */
    REQUEST_HELLO = 1,
    /* Exec number, timeout in nanoseconds (0: none), flags. Start an exec. Descriptors: spec, ring
     * and, for EXEC_STDIN, the read end and the write end of a pipe. No descriptors if the
     * supervisor uses a shared directory. */
    REQUEST_EXEC = 2,
    /* Exec, signal, 1: send it only to the first process, not to all processes of the exec. */
    REQUEST_SIGNAL = 3,
    /* Exec. */
    REQUEST_CLOSE_STDIN = 4,
    /* Exec. Answered by STDIN with a descriptor, if its stdin is still open. */
    REQUEST_STDIN = 5,
    /* Exec, offset up to which output may be written. WINDOW_OVERWRITE: overwrite the oldest. */
    REQUEST_WINDOW = 6,
    /* Exec, offset. Answered by an UPDATE once there is output after the offset. */
    REQUEST_WAIT = 7,
    /* Exec, which must have ended. Remove it from the table. */
    REQUEST_FORGET = 8,
    /* Send SIGTERM to every process, and at last SIGHUP to shells in terminals. The supervisor exits
     * after the last process. */
    REQUEST_TERMINATE = 9,
    /* Exec with a terminal, rows, columns. */
    REQUEST_RESIZE = 10,
    /* -, open files of execs that start from now on (0: unchanged), output of all execs together in
     * bytes per second (0: unlimited). */
    REQUEST_LIMITS = 11,
    /* -, nanoseconds until the sandbox is killed, unless another LEASE arrives before (0: never). */
    REQUEST_LEASE = 12,
    /* Number of the agent's socket in the shared directory, port. See forward.h. */
    REQUEST_FORWARD = 13,
    /* Answered by PORTS. */
    REQUEST_PORTS = 14,
    /* -, nanoseconds for which the sandbox was paused. They do not count for the time limits of execs. */
    REQUEST_PAUSED = 15,
};

/* Flags of REQUEST_EXEC. */
enum exec_flag {
    EXEC_STDIN = 1,
    EXEC_OVERWRITE = 2,
    /* Use a terminal instead of pipes. Its stdin needs no descriptors. */
    EXEC_TERMINAL = 4,
    /* The spec begins with a string that names the user: UID GID [GROUP]…, separated by spaces.
     * Without it, the program runs as the only user of the sandbox. */
    EXEC_USER = 8,
    /* Handle the request only when the program was executed, or could not be: the header of the ring
     * then has the reason. For the first exec after a start, which no process in the sandbox can
     * hold up. */
    EXEC_CONFIRM = 16,
    /* Begin in / if the working directory is missing: the client did not ask for it. */
    EXEC_ANY_DIRECTORY = 32,
    /* Report the exec only when it has ended, or after some milliseconds. Its last UPDATE can be a
     * REMOVED. So a short exec needs one message in each direction. */
    EXEC_QUIET = 64,
    /* Execute no program, but write a line for each process: its pid, parent and session, and its
     * arguments in hexadecimal. A line "object NAME", also in hexadecimal, names a new file in /dev
     * or a kind of System V IPC. Exit status 0 means that the list is complete. With an argument,
     * write the first names in that directory instead, each with a NUL. */
    EXEC_LIST = 4096,
    /* The window also holds back background processes after the exec has ended, so that they do not
     * overwrite its unread output. WINDOW_OVERWRITE then ends that for good. Since version 6. */
    EXEC_KEEP_WINDOW = 8192,
    /* The command only chooses a shell for the script in argv[3]. Skip it if /bin/bash can be executed
     * with that script. Since version 7. */
    EXEC_TRY_BASH = 16384,
};
/* Where the flags hold the size of a terminal, in 16 bits each. */
#define EXEC_ROWS_SHIFT 16
#define EXEC_COLUMNS_SHIFT 32

/* Added to the port of a forward. See forward.h. */
enum forward_mode {
    /* Listen on the port. */
    FORWARD_LISTEN = 131072,
    /* Wait for the next connection to that port. */
    FORWARD_ACCEPT = 262144,
};

/* Messages of the supervisor. */
enum event_kind {
    /* -, version that both speak from now on, number of execs in the table. If there is no such
     * version, PRISM_VERSION_MIN of the supervisor: the agent then closes the connection. */
    EVENT_HELLO = 1,
    /* Exec, head of its ring, state and number of open output pipes: see UPDATE_PIPES_SHIFT. */
    EVENT_UPDATE = 2,
    /* Exec, errno if there is no descriptor. */
    EVENT_STDIN = 3,
    /* Exec, errno, kind of the request that failed. */
    EVENT_ERROR = 4,
    /* The ports on which programs listen, lowest first: four in each field, and 0 if there are fewer. */
    EVENT_PORTS = 5,
    /* As UPDATE, and the exec needs no FORGET. Only for EXEC_QUIET, and only on its connection. */
    EVENT_REMOVED = 6,
};

/* Field b of an UPDATE has the state in the bits below this one, and the pipes from it on. */
#define UPDATE_PIPES_SHIFT 8

/* A request or an event. */
struct message {
    uint32_t magic;
    uint32_t kind;
    uint64_t exec;
    int64_t a;
    int64_t b;
};

/* Start of a spec, the file that says what an exec runs. After it come the strings, each followed
 * by a NUL byte: user (only with EXEC_USER), working directory, argv, environment. */
struct spec_header {
    uint32_t magic;
    uint32_t argc;
    uint32_t envc;
    uint32_t bytes; /* length of all strings */
};

/* EXITED: the process has ended, but not all of its output is in the ring yet. */
enum exec_state { STATE_NEW = 0, STATE_RUNNING = 1, STATE_EXITED = 2, STATE_DRAINED = 3 };
enum exec_reason {
    REASON_NONE = 0,
    REASON_NOT_FOUND = 1,
    REASON_NOT_EXECUTABLE = 2,
    REASON_TIMEOUT = 3,
};

/* Start of a ring file. Offsets are logical and only grow: the byte at offset x is stored at
 * RING_HEADER_BYTES + x % capacity. The range [tail, head) holds complete records. */
struct ring_header {
    uint64_t begin; /* differs from `end` while the header is being written */
    uint32_t magic;
    uint32_t state;
    uint64_t capacity;
    uint64_t head;
    uint64_t tail;
    uint64_t sequence;     /* bytes of output so far */
    uint64_t drained_head; /* head when all output from before the exit was in the ring */
    uint64_t start_ns;     /* wall clock */
    uint64_t exit_ns;      /* wall clock */
    int32_t exit_code;
    int32_t signal;
    int32_t reason;
    int32_t error;  /* errno of a program that could not be executed */
    int16_t killed; /* the supervisor sent SIGKILL, so the kernel did not kill it for memory */
    int16_t waits_for_space; /* the disk has no space for the next output */
    int32_t pid;    /* inside the sandbox */
    uint64_t end;
    uint64_t has_orphans; /* at the exit, EXEC_LIST may have found orphaned processes, or objects */
};

enum output_stream { STREAM_STDOUT = 1, STREAM_STDERR = 2 };

/* Start of a record in the ring; the output follows. */
struct record_header {
    uint32_t bytes;
    uint32_t stream;   /* enum output_stream */
    uint64_t sequence; /* bytes of output up to the end of this record */
    uint64_t time_ns;  /* wall clock */
};

/* Start of a frame of a forwarded connection; the data follow. See forward.h. */
struct frame_header {
    uint32_t bytes;
};

#endif
