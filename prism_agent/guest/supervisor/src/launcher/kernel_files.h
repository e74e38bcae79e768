/* Mounts /dev, /proc and /sys in the root file system of a sandbox.
 *
 * An image, or code of an earlier run, decides what is at these paths. So each file system is mounted
 * through a descriptor of a directory that was checked, and is filled through its own descriptor. */
#ifndef PRISM_KERNEL_FILES_H
#define PRISM_KERNEL_FILES_H

#include <stdbool.h>
#include <sys/types.h>

/* Mount all three, for the current pid namespace. `owner` is the sandbox's root on the host, and
 * `shm_bytes` the size of /dev/shm. Returns 0 or an exit status. */
int mount_kernel_files(uid_t owner, const char *shm_bytes);

/* Mount empty directories for a program that brings its own kernel files. Returns 0 or an exit status. */
int mount_empty_directories(void);

/* Mount only /dev, as mount_kernel_files() does. */
int mount_dev(uid_t owner, const char *shm_bytes);

/* Create a tmpfs that is not attached to any path. `user` and `group` are ids of the host. Returns the
 * descriptor of its mount, or -1 with errno. */
int create_tmpfs(unsigned long long bytes, unsigned mode, uid_t user, gid_t group, bool is_executable);

#endif
