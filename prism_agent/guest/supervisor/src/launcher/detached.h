/* Mounts that are not attached to a path yet. */
#ifndef PRISM_DETACHED_H
#define PRISM_DETACHED_H

#include <stdbool.h>

/* Return a copy of the mount at a path, or -1. It is not attached to any path. */
int clone_mount(const char *path);
/* Like clone_mount(), for an open file or directory. */
int clone_opened(int fd);
/* Attach a mount of clone_mount() at a path below `directory`, and close the descriptor: paths in the
 * sandbox could lead to it through /proc/self/fd. With the path "", cover the directory itself. */
int attach(int mount_fd, int directory, const char *path);
/* Make a mount idmapped, so that it translates between the host's ids and the sandbox's ids.
 * Without a user namespace (-1), do nothing. */
int map_ids(int mount_fd, int users, bool read_only);

#endif
