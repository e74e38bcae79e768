/* Mounts volumes, and files of the host that belong to devices, in the root file system of a sandbox. Other sandboxes can use them at the same time. */
#ifndef PRISM_VOLUMES_H
#define PRISM_VOLUMES_H

#include <stdbool.h>
#include <sys/types.h>

/* Add a mount that is not attached to any path, and then its path in the sandbox. Both return 0, or -1
 * with errno. */
int add_volume(int mount_fd, bool read_only);
/* Add a directory with this name on the sandbox's disk, beside its root file system. Its path follows. If
 * it is sealed, it is read-only unless it is new: no start has completed it.
 * For a file, it only tells whether this is the first start: the file that the sandbox has at the path is sealed. */
int add_own(const char *name, bool is_sealed, bool is_file);
/* Add a part of an image. Its layers follow (images.h), and then its path. */
int add_image(const char *subpath);
/* Add a file or directory of the host, which sandboxes can only read. Its path follows too. */
int add_host_file(const char *host_path);
/* With `is_filled`, an empty volume gets the files that the image has at the path; a read-only one only
 * at the first start. */
int set_volume_path(const char *path, bool is_filled);
/* Set the file in which launchers lock the volumes that they fill. */
void set_fill_locks(int fd);

/* Put the images together and create the own directories, after mount_root() and with the same `users`.
 * Returns 0 or an exit status. */
int open_mounts(int users);

/* Mount all volumes below `root`, the root directory of the sandbox. `users` and `owner` are as for
 * mount_root(). Returns 0 or an exit status. */
int mount_volumes(const char *root, int users, uid_t owner);

/* Keep programs from renaming the directories above the mounted images, after mount_volumes("/"). The kernel
 * renames no mount point, also if the mount is at another path. So these directories are mounted on top of each
 * other in a hidden place, and their own paths cross no mount (docs/architecture.md). Returns 0 or an exit status. */
int hold_directories(void);

#endif
