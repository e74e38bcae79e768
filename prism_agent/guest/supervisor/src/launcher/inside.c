#define _GNU_SOURCE
#include "inside.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/openat2.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

int open_below(int directory, const char *name, int flags)
{
    struct open_how how = {.flags = (unsigned long long)(flags | O_CLOEXEC),
                           .resolve = RESOLVE_BENEATH | RESOLVE_NO_SYMLINKS};
    return (int)syscall(SYS_openat2, directory, name, &how, sizeof how);
}

int open_or_make(int parent, const char *name)
{
    if (mkdirat(parent, name, 0755) != 0 && errno != EEXIST)
        return -1;
    return open_below(parent, name, O_PATH | O_DIRECTORY);
}

int open_inside(int root, const char *path, int flags)
{
    struct open_how how = {.flags = (unsigned long long)(flags | O_CLOEXEC),
                           .resolve = RESOLVE_IN_ROOT | RESOLVE_NO_MAGICLINKS};
    /* ".." is refused with EAGAIN if anything on the machine was renamed or mounted meanwhile. */
    int file, attempts = 1024;
    do
        file = (int)syscall(SYS_openat2, root, path, &how, sizeof how);
    while (file < 0 && errno == EAGAIN && --attempts > 0);
    return file;
}
