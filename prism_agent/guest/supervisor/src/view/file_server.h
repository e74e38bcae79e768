/* Serves files in /proc and /sys that describe the sandbox instead of the machine (system_text.h).
 *
 * They are a FUSE file system of the sandbox's own. Its server is the supervisor: so what a read costs
 * is charged to the sandbox, no process of the host answers to code in a sandbox, and the files work
 * for as long as the sandbox runs.
 *
 * The kernel looks up the files when they are mounted, before there is a supervisor. Until then the
 * launcher serves them. Both keep no state, so any of them can answer any request. */
#ifndef PRISM_FILE_SERVER_H
#define PRISM_FILE_SERVER_H

#include <sys/types.h>

#include "descriptors.h"

/* Open the descriptors of descriptors.h. Returns 0, or -1 if the host has no FUSE. */
int open_system_files(void);

/* Mount the file system at `stage`, a directory that is hidden afterwards. From then on, another process
 * must serve it. Returns 0, or -1 with errno. */
int mount_file_server(const char *stage);

/* Mount the files below `root`, the sandbox's root directory. Returns 0, or -1 with errno. */
int mount_system_files(const char *stage, const char *root);

/* Answer one request, if there is one. `owner` is the host's user id of the files' owner; it counts
 * only for the launcher. Returns -1 if the file system is not mounted. */
int serve_system_files(uid_t owner);

/* Answer requests until another descriptor can be read. */
void serve_system_files_until(int readable, uid_t owner);

#endif
