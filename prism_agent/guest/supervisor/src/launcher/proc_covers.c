#define _GNU_SOURCE
#include "proc_covers.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <unistd.h>

#include "devices.h"
#include "launch.h"
#include "root.h"

/* Everything else at the top of /proc is masked, including files that a later kernel or a driver
 * adds. The supervisor serves the files in the second line (../view/system_text.h). */
static const char *const kept[] = {".",       "..",      "filesystems", "sys",  "sysvipc", "uptime", "version",
                                   "cpuinfo", "loadavg", "meminfo",     "stat", NULL};
/* GPU libraries need these files to find their driver. */
static const char *const kept_with_devices[] = {"devices", "driver", "modules", NULL};
/* The machine-wide counters in /proc/sys. Its other files are settings. */
static const char *const counters[] = {"sys/fs/aio-nr",   "sys/fs/dentry-state", "sys/fs/file-nr",
                                       "sys/fs/inode-nr", "sys/fs/inode-state",  "sys/fs/quota",
                                       "sys/kernel/pty/nr", NULL};

static bool is_among(const char *name, const char *const *names)
{
    while (*names && strcmp(*names, name) != 0)
        names++;
    return *names != NULL;
}

/* Mask a file with the replacement of the same name, or else with an empty one. Returns 0, or -1
 * with errno. */
static int cover(int proc, const char *path)
{
    struct mount_attr read_only = {.attr_set = MOUNT_ATTR_RDONLY};
    struct stat status;
    char own[NAME_MAX + 8];
    if (fstatat(proc, path, &status, AT_SYMLINK_NOFOLLOW) != 0)
        return errno == ENOENT ? 0 : -1;
    /* Links need no mask, because they lead to the files of a process. Files that only their owner
     * can read, such as kpagecgroup, need none either, because no user of a sandbox owns a file of
     * the kernel. */
    if (S_ISLNK(status.st_mode) || !(status.st_mode & (S_IROTH | S_IXOTH)))
        return 0;
    snprintf(own, sizeof own, "/proc/%s", basename(path));
    int source = clone_lowest(own);
    if (source < 0 && errno == ENOENT)
        source = clone_lowest(S_ISDIR(status.st_mode) ? "/proc/empty-directory" : "/proc/empty-file");
    if (source < 0 || mount_setattr(source, "", AT_EMPTY_PATH, &read_only, sizeof read_only) != 0)
        return -1;
    return attach(source, proc, path);
}

int cover_node_files(int proc)
{
    DIR *entries = fdopendir(openat(proc, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC));
    if (!entries)
        return launch_failed("list /proc");
    for (const struct dirent *entry; (errno = 0, entry = readdir(entries));) {
        const char *name = entry->d_name;
        bool is_process = name[strspn(name, "0123456789")] == 0;
        if (!is_process && !is_among(name, kept) && !(has_devices() && is_among(name, kept_with_devices)) &&
            cover(proc, name) != 0)
            return launch_failed(name);
    }
    if (errno != 0)
        return launch_failed("list /proc");
    closedir(entries);
    for (const char *const *path = counters; *path; path++)
        if (cover(proc, *path) != 0)
            return launch_failed(*path);
    return 0;
}
