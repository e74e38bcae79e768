/* Serves files in /proc and /sys that describe the sandbox instead of the machine (system_text.h).
 *
 * The files are in a FUSE file system that belongs to the sandbox, and a thread of the supervisor is
 * its server (file_thread.h). So the cost of a read is charged to the sandbox, no host process serves
 * requests from code in a sandbox, and the files work for as long as the sandbox runs.
 *
 * The kernel looks up the files when they are mounted, before there is a supervisor. Until then the
 * launcher serves them. Neither server keeps state, so either can handle any request. */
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

/* Serve one request, if one is pending. `owner` is the host's user id of the files' owner; it
 * matters only in the launcher. Returns -1 if the file system is not mounted. */
int serve_system_files(uid_t owner);

/* Serve requests until the descriptor `readable` becomes readable; -1: until the server fails. */
void serve_system_files_until(int readable, uid_t owner);

#endif
