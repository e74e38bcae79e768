/* The exec table and the settings of the supervisor. */
#ifndef PRISM_STATE_H
#define PRISM_STATE_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/resource.h>
#include <sys/types.h>

#include "protocol.h"

/* The read end of an exec's stdout or stderr. */
struct output_pipe {
    int fd;          /* -1: closed */
    bool watched;    /* in the epoll set */
    int64_t pending; /* bytes that were still in the pipe when the process ended */
};

struct exec {
    bool used;
    bool terminal; /* pipes[0] is the master of a terminal, and pipes[1] is closed */
    uint64_t number;
    pid_t pid; /* also the id of its session; 0 after it has ended */
    int ring;
    int stdin_write;
    int terminal_slave; /* kept open, because reading the master fails without an open slave */
    int exec_error;     /* read end of a pipe: the errno if the program could not be executed */

    /* Only with a shared directory: stdin comes through a FIFO (input.c). */
    int fifo;
    int fifo_writer;  /* keeps the FIFO from reporting its end when the agent closes it */
    bool stdin_full;  /* waiting until stdin_write has space, instead of reading the FIFO */
    uint32_t stdin_begin, stdin_end; /* bytes of the exec's buffer that are not yet written */

    struct output_pipe pipes[2];
    uint8_t next_stream;      /* the pipe that resume_output() reads first */
    uint8_t pipes_in_machine; /* only in the bridge of a virtual machine: open pipes of the guest */
    struct ring_header header;
    uint64_t allocated;   /* bytes of the ring that have space on disk */
    int64_t window;       /* output may be written up to this offset; -1: overwrite the oldest */
    bool keeps_window;    /* see EXEC_KEEP_WINDOW */
    int64_t wait_offset;  /* send an UPDATE when there is output after it; -1: not requested */
    bool update_due;      /* an UPDATE must be sent */
    bool disk_full;       /* writing to the ring failed; retried after RETRY_NS */
    bool throttled;       /* the output rate is used up; continued when there is capacity again */
    bool header_unsaved;  /* writing the ring's header failed; retried after RETRY_NS */
    uint64_t deadline_ns; /* monotonic clock; 0: none */
    uint64_t quiet_end_ns; /* with EXEC_QUIET: no UPDATE before this monotonic time; 0 after it */
    int64_t oom_kills;    /* count_oom_kills() at its start */
};

extern struct exec execs[EXECS_MAX];

/* Limits of execs that are started from now on. */
extern rlim_t open_files_max, processes_max;

/* TERMINATE was received: no exec is started any more. */
extern bool terminating;

/* The time at which the sandbox is killed, by CLOCK_BOOTTIME; 0: never. The agent extends the lease
 * regularly. A sandbox with a lease is restarted on another node when its own node is considered
 * lost. The lease guarantees that this instance has ended by then, even if its agent is dead. */
extern uint64_t lease_end_ns;

/* The directory shared with the agent, if no descriptors can be passed (shared_directory.c); or
 * NULL. */
extern const char *shared_directory;

/* Whether this supervisor runs in a virtual machine. If so, it reaches its rings and its agent
 * through a channel (vm/guest.h). */
extern bool in_machine;

/* Return an entry for the table that has no descriptors yet. */
struct exec new_exec(uint64_t number, bool terminal);
/* Return the exec with a number, or NULL. */
struct exec *find_exec(uint64_t number);

#endif
