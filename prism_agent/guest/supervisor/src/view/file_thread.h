/* The supervisor's second thread, which serves the files of file_server.h.
 *
 * The main thread cannot do that. A program that splices such a file into its stdout holds the lock
 * of the pipe until the server answers, and the main thread needs that lock to copy output. */
#ifndef PRISM_FILE_THREAD_H
#define PRISM_FILE_THREAD_H

#include <stdbool.h>

/* In the launcher's PID 1, after its last fork: install a filter that protects the future thread, as
 * linux/seccomp.py protects PID 1. Needs CAP_SYS_ADMIN. Returns 0, or -1 with errno. */
int protect_file_thread(void);

/* Start the thread, if the launcher has opened /dev/fuse. Call this before the first fork, with the
 * supervisor's signals blocked. False if that fails. */
bool start_file_thread(void);

/* Whether the thread runs. The cgroup counts it as a process. */
extern _Atomic bool has_file_thread;

#endif
