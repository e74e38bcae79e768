#define _GNU_SOURCE
#include "detached.h"

#include <fcntl.h>
#include <sys/mount.h>
#include <unistd.h>

int clone_mount(const char *path)
{
    return open_tree(AT_FDCWD, path, OPEN_TREE_CLONE | OPEN_TREE_CLOEXEC | AT_SYMLINK_NOFOLLOW);
}

int clone_opened(int fd)
{
    return open_tree(fd, "", OPEN_TREE_CLONE | OPEN_TREE_CLOEXEC | AT_EMPTY_PATH);
}

int attach(int mount_fd, int directory, const char *path)
{
    int result = move_mount(mount_fd, "", directory, path, MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH);
    return result != 0 ? result : close(mount_fd);
}

int map_ids(int mount_fd, int users, bool read_only)
{
    struct mount_attr attributes = {
        .attr_set = MOUNT_ATTR_IDMAP | (read_only ? MOUNT_ATTR_RDONLY : 0),
        .userns_fd = (unsigned)users};
    if (users < 0)
        return 0;
    return mount_setattr(mount_fd, "", AT_EMPTY_PATH, &attributes, sizeof attributes);
}
