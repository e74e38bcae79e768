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
/* Get disk space for the next output. False: there is none now. */
bool reserve_output(struct exec *exec, size_t bytes);
/* Add output for which there is space to the ring, at most READ_BYTES. False: the disk fails. */
bool append_output(struct exec *exec, int stream, const char *data, size_t bytes);
/* Copy one read of output into the ring. False: nothing can be copied now. */
bool copy_output(struct exec *exec, int stream);
/* Try again after the window, the disk or the rate held output back. */
void resume_output(struct exec *exec);
/* Set the state to DRAINED if the exec has exited and all output from before is in the ring. */
void check_drained(struct exec *exec);
void close_output(struct output_pipe *pipe);

#endif
