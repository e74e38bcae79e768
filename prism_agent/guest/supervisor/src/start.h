/* Starts execs, and removes them from the table. */
#ifndef PRISM_START_H
#define PRISM_START_H

#include "state.h"

/* Open /dev/null before any exec runs, because root in the sandbox can replace it by a FIFO, on
 * which this process would wait forever. Returns whether it could be opened. */
bool open_null(void);
/* Start the exec of a REQUEST_EXEC. Returns 0 or an errno. Descriptors that the exec keeps are
 * replaced by -1 in `fds`; the caller closes the others. */
int start_exec(const struct message *request, int *fds, int fd_count);
/* Close all descriptors of an exec, and free its place in the table. */
void forget_exec(struct exec *exec);
/* Set the size of a terminal. Returns 0 or an errno. */
int set_window_size(int master, int64_t rows, int64_t columns);

#endif
