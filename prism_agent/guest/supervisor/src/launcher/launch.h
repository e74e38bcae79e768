/* Runs on the host: prepares a process that becomes a sandbox. */
#ifndef PRISM_LAUNCH_H
#define PRISM_LAUNCH_H

#include <sys/resource.h>

/* Prepare a process of the host that becomes a sandbox: its own session, the sandbox's cgroups, and
 * limits. `open_files` is also the most that programs in the sandbox can get. Returns 0 or an exit
 * status. */
int prepare_process(rlim_t open_files, int cgroups, char *const *procs_files);

/* Write a text to an existing file, such as a setting of the kernel. Returns 0 or -1. */
int write_value(const char *path, const char *text);

/* Print what failed, with the message of errno. Returns the exit status 1. */
int launch_failed(const char *what);

/* Become root of a user namespace. Returns 0 or an exit status. */
int become_root(int users);

#endif
