/* Copies the output of execs from their pipes into their ring files. */
#ifndef PRISM_OUTPUT_H
#define PRISM_OUTPUT_H

#include "state.h"

/* Write the header into the ring file. Sets `header_unsaved` if that fails. */
void write_header(struct exec *exec);
/* Set the header's reason if the program could not be executed. */
void read_exec_error(struct exec *exec);
/* Add a pipe to the epoll set, or remove it. */
void set_output_watched(struct exec *exec, int stream, bool watched);
/* Allocate disk space for the next output. Returns false if the disk is full. */
bool reserve_output(struct exec *exec, size_t bytes);
/* Append at most READ_BYTES of output to the ring, after reserve_output(). Returns false if the
 * write fails. */
bool append_output(struct exec *exec, int stream, const char *data, size_t bytes);
/* Read from the pipe once, and append the data to the ring. Returns false if nothing can be copied
 * now. */
bool copy_output(struct exec *exec, int stream);
/* Sleep for a moment if a program prints many short pieces. Otherwise each piece would wake this
 * process, and become a record of its own. `has_other_work`: the last events were not all output. */
void gather_output(bool has_other_work);
/* Copy the output that was in the pipes when the process ended, as far as the limits allow. */
void copy_pending_output(struct exec *exec);
/* Resume copying after the window, a full disk or the rate limit has paused it. */
void resume_output(struct exec *exec);
/* Set the state to DRAINED if the exec has exited, and all output that it wrote before is in the
 * ring. */
void check_drained(struct exec *exec);
void close_output(struct output_pipe *pipe);

#endif
