#define _GNU_SOURCE
#include "sandbox_user.h"

#include <grp.h>
#include <stdbool.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <unistd.h>

/* Enough for the primary group, 64 groups of /etc/group, 32 of the request, and those of devices. */
#define GROUPS_MAX 1024

static bool is_null_device(int fd)
{
    struct stat status;
    return fstat(fd, &status) == 0 && S_ISCHR(status.st_mode) && status.st_rdev == makedev(1, 3);
}

int become_sandbox_user(const char *user)
{
    gid_t groups[GROUPS_MAX];
    int count = 0;
    char *next;
    if (!user)
        return 0;
    uid_t uid = (uid_t)strtoul(user, &next, 10);
    gid_t gid = (gid_t)strtoul(next, &next, 10);
    while (*next && count < GROUPS_MAX)
        groups[count++] = (gid_t)strtoul(next, &next, 10);
    /* Give the standard streams to the user, so that the program can open /dev/stdout and its
     * terminal. But not /dev/null, which all users share. */
    for (int fd = 0; fd < 3; fd++)
        if (!is_null_device(fd) && fchown(fd, uid, (gid_t)-1) != 0) {
            /* The stream still works through its descriptor. */
        }
    return setgroups((size_t)count, groups) != 0 || setresgid(gid, gid, gid) != 0 ||
                   setresuid(uid, uid, uid) != 0
               ? -1
               : 0;
}
