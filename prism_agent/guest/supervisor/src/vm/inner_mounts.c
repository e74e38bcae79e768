#define _GNU_SOURCE
#include "inner_mounts.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <mntent.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <unistd.h>

#include "../launcher/inside.h"
#include "../launcher/root.h"

/* Return whether something is mounted at a name in a directory, and get the status of that name. */
static bool is_mounted(int directory, const char *name, struct statx *status)
{
    *status = (struct statx){0};
    return statx(directory, name, AT_SYMLINK_NOFOLLOW, STATX_BASIC_STATS, status) == 0 &&
           status->stx_attributes & STATX_ATTR_MOUNT_ROOT;
}

/* Create a directory or an empty file with the owner and mode of `like`, if it is missing. */
static int make_like(int directory, const char *name, const struct statx *like)
{
    if ((S_ISDIR(like->stx_mode) ? mkdirat(directory, name, 0) : mknodat(directory, name, S_IFREG, 0)) != 0)
        return errno == EEXIST ? 0 : -1;
    if (fchownat(directory, name, like->stx_uid, like->stx_gid, AT_SYMLINK_NOFOLLOW) != 0)
        return -1;
    return fchmodat(directory, name, like->stx_mode & ALLPERMS, 0);
}

/* Repeat the first mount on a relative path, with all mounts below it. Changes `path`. */
static int repeat_mount(int covered, int cover, char *path)
{
    struct statx status;
    const char *name = strsep(&path, "/");
    if (is_mounted(cover, name, &status)) /* an earlier path has led through this mount */
        return 0;
    bool is_mount = is_mounted(covered, name, &status);
    if (!is_mount && (!path || !S_ISDIR(status.stx_mode))) /* another mount had hidden it already */
        return 0;
    if (make_like(cover, name, &status) != 0)
        return -1;
    int source = is_mount ? open_tree(covered, name, OPEN_TREE_CLONE | OPEN_TREE_CLOEXEC | AT_RECURSIVE)
                          : open_below(covered, name, O_PATH);
    int target = source < 0 ? -1 : open_below(cover, name, O_PATH);
    int result = target < 0 ? -1 : is_mount ? attach(source, target, "") : repeat_mount(source, target, path);
    int error = errno;
    if (!is_mount || result != 0)
        close(source);
    close(target);
    errno = error;
    return result;
}

int repeat_inner_mounts(int covered, int cover)
{
    char link[32], top[PATH_MAX];
    int error = 0;
    snprintf(link, sizeof link, "/proc/self/fd/%d", covered);
    ssize_t length = readlink(link, top, sizeof top);
    FILE *mounts = length < 0 ? NULL : setmntent("/proc/self/mounts", "re");
    if (!mounts)
        return -1;
    for (struct mntent *each; (each = getmntent(mounts));)
        if (strncmp(each->mnt_dir, top, (size_t)length) == 0 && each->mnt_dir[length] == '/' &&
            repeat_mount(covered, cover, each->mnt_dir + length + 1) != 0)
            error = errno;
    endmntent(mounts);
    errno = error;
    return error ? -1 : 0;
}
