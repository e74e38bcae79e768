#define _GNU_SOURCE
#include "public.h"

#include <fcntl.h>
#include <linux/capability.h>
#include <stdio.h>
#include <string.h>
#include <sys/fsuid.h>
#include <sys/mount.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "detached.h"

/* An overlay accesses its layers with the credentials of the process that has mounted it. The host's
 * root is neither the owner nor in the group of any file of an idmapped mount. So without the two
 * capabilities that override modes, it has the rights of other users. */
static int mount_as_other_user(const char *target, const char *options)
{
    struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3, 0};
    struct __user_cap_data_struct before[_LINUX_CAPABILITY_U32S_3], reduced[_LINUX_CAPABILITY_U32S_3];
    if (syscall(SYS_capget, &header, before) != 0)
        return -1;
    memcpy(reduced, before, sizeof reduced);
    reduced[0].effective &= ~(CAP_TO_MASK(CAP_DAC_OVERRIDE) | CAP_TO_MASK(CAP_DAC_READ_SEARCH));
    gid_t group = (gid_t)setfsgid(0);
    uid_t user = (uid_t)setfsuid(0);
    if (syscall(SYS_capset, &header, reduced) != 0 ||
        mount("public", target, "overlay", MS_RDONLY | MS_NODEV | MS_NOSUID, options) != 0)
        return -1;
    setfsgid(group);
    setfsuid(user);
    return syscall(SYS_capset, &header, before) != 0 ? -1 : 0;
}

/* After an error the process ends, so nothing is closed or restored then. */
int show_only_public(const char *path, int empty)
{
    char target[32], options[128];
    /* A copy of the root mount has no other mounts, so its /sys is an empty directory. */
    const char *name = empty < 0 ? "sys" : ".";
    /* `xino` keeps inode numbers unique if the layers are on different file systems. */
    const char *xino = empty < 0 ? "off" : "on";
    int flags = O_PATH | O_DIRECTORY | O_CLOEXEC, files = open(path, flags), covered;
    if (files < 0 || (empty < 0 && (empty = clone_mount("/")) < 0) || attach(empty, AT_FDCWD, path) != 0 ||
        (covered = open(path, flags)) < 0)
        return -1;
    snprintf(target, sizeof target, "/proc/self/fd/%d", covered);
    snprintf(options, sizeof options, "xino=%s,metacopy=off,lowerdir=/proc/self/fd/%d:%s/%s", xino, files, target, name);
    return mount_as_other_user(target, options) != 0 || close(files) != 0 ? -1 : close(covered);
}
