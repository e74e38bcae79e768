/* Exchanges files with the agent through a directory that the host and the sandbox share.
 *
 * A sandbox with its own kernel, as in gVisor, cannot receive descriptors of the host. So the agent
 * passes everything as files:
 *
 *   control        the supervisor's listening socket
 *   NUMBER.spec    what to run
 *   NUMBER.ring    the ring file for its output
 *   NUMBER.in      a FIFO for its stdin
 *   NUMBER.port    a listening socket of the agent, for a connection to a port (forward.c)
 *
 * hold.h adds the files for a checkpoint.
 *
 * The supervisor unlinks the files of an exec as soon as it has opened them. Code in the sandbox
 * can run as the same root as the supervisor, so the directory is hidden from it (gvisor.h). */
#ifndef PRISM_SHARED_DIRECTORY_H
#define PRISM_SHARED_DIRECTORY_H

#include "state.h"

/* The descriptors of an exec: spec, ring, and the read and the write end of its stdin. */
#define EXEC_FDS 4

/* Use this directory from now on, and hide it. Returns 0 or -1. */
int enter_directory(const char *directory);
/* Create the listening socket. Returns it, or -1. */
int listen_in_directory(void);
/* Open or unlink the file NUMBER + suffix. */
int open_shared(uint64_t number, const char *suffix, int flags);
int remove_shared(uint64_t number, const char *suffix);
/* Open the FIFO for the stdin of an exec. Returns 0 or an errno. */
int open_fifo(struct exec *exec, const char *suffix);
/* Connect to NUMBER.port. Returns the socket, or -1. */
int connect_to_agent(uint64_t number);
/* Open the files of an exec. Returns 0 or an errno; either way the caller must close `fds` and call
 * close_input(). */
int open_exec_files(struct exec *exec, int fds[EXEC_FDS], bool with_stdin);

#endif
