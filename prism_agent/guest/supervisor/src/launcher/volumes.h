/* Mounts volumes, and files of the host that belong to devices, in the root file system of a sandbox.
 * Other sandboxes can use them at the same time. */
#ifndef PRISM_VOLUMES_H
#define PRISM_VOLUMES_H

#include <stdbool.h>
#include <sys/types.h>

/* Add a mount that is not attached to any path, and then its path in the sandbox. Both return 0, or -1
 * with errno. */
int add_volume(int mount_fd, bool read_only);
/* Add a directory with this name on the sandbox's disk, beside its root file system. Call
 * set_volume_path() next. A sealed directory is read-only, unless it is new, which means that no
 * start has completed with it. With `is_file`, the directory only records whether this is the first
 * start, and the file that the sandbox has at the path is sealed. */
int add_own(const char *name, bool is_sealed, bool is_file);
/* Add a tmpfs. The text has its bytes, its mode in octal, its user and its group, and then 1 or 0 for
 * whether it is executable, and whether it is read-only. Call set_volume_path() next. */
int add_tmpfs(const char *text);
/* Add a part of an image. Next, add its layers (images.h), and then set its path. */
int add_image(const char *subpath);
/* Add a file or directory of the host, which sandboxes can only read. Call set_volume_path()
 * next. */
int add_host_file(const char *host_path);
/* Set the path of the mount that was added last. With `is_filled`, an empty volume gets the files
 * that the image has at the path. A read-only volume gets them only at the first start. */
int set_volume_path(const char *path, bool is_filled);
/* Set the file in which launchers lock the volumes that they fill. */
void set_fill_locks(int fd);

/* Assemble the images, and create the mounted directories on the sandbox's disk. Call this after
 * mount_root(), with the same `users`. Returns 0 or an exit status. */
int open_mounts(int users);

/* Mount all volumes below `root`, the root directory of the sandbox. `users` and `owner` are as for
 * mount_root(). Returns 0 or an exit status. */
int mount_volumes(const char *root, int users, uid_t owner);

/* Prevent programs from renaming the directories above the mounted images. Call this after
 * mount_volumes("/"). The kernel refuses to rename a mount point, even if the mount is at another
 * path. So these directories are mounted on top of each other in a hidden place, and their own
 * paths cross no mount (docs/architecture.md). Returns 0 or an exit status. */
int hold_directories(void);

#endif
