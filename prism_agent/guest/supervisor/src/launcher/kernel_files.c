#define _GNU_SOURCE
#include "kernel_files.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <unistd.h>

#include "../state.h"
#include "devices.h"
#include "launch.h"
#include "proc_covers.h"
#include "root.h"

#define NO_PROGRAMS (MOUNT_ATTR_NOSUID | MOUNT_ATTR_NOEXEC)
/* All sandboxes share the terminals of the machine (_TERMINALS_MAX in capacity.py). */
#define TERMINALS_MAX "256"

static const struct link {
    const char *name, *target;
} links[] = {{"fd", "/proc/self/fd"},         {"stdin", "/proc/self/fd/0"},
             {"stdout", "/proc/self/fd/1"},   {"stderr", "/proc/self/fd/2"},
             {"core", "/proc/kcore"},         {"ptmx", "pts/ptmx"}};

struct option {
    const char *name, *value;
};

/* Create a file system that is not attached to any path. The last option has no name. Returns the
 * descriptor of its mount, or -1 with errno. */
static int create_mount(const char *type, const struct option *options, unsigned attributes)
{
    int context = fsopen(type, FSOPEN_CLOEXEC), mounted = -1;
    if (context < 0)
        return -1;
    int result = fsconfig(context, FSCONFIG_SET_STRING, "source", type, 0);
    for (; result == 0 && options->name; options++)
        result = fsconfig(context, FSCONFIG_SET_STRING, options->name, options->value, 0);
    if (result == 0 && fsconfig(context, FSCONFIG_CMD_CREATE, NULL, NULL, 0) == 0)
        mounted = fsmount(context, FSMOUNT_CLOEXEC, attributes);
    int error = errno;
    close(context);
    errno = error;
    return mounted;
}

int create_tmpfs(unsigned long long bytes, unsigned mode, uid_t user, gid_t group, bool is_executable)
{
    char texts[4][24];
    snprintf(texts[0], sizeof *texts, "%llu", bytes);
    snprintf(texts[1], sizeof *texts, "%o", mode);
    snprintf(texts[2], sizeof *texts, "%u", user);
    snprintf(texts[3], sizeof *texts, "%u", group);
    const struct option options[] = {
        {"size", texts[0]}, {"mode", texts[1]}, {"uid", texts[2]}, {"gid", texts[3]}, {0}};
    return create_mount("tmpfs", options, MOUNT_ATTR_NODEV | (is_executable ? MOUNT_ATTR_NOSUID : NO_PROGRAMS));
}

/* Attach a mount at a path of the sandbox, and keep its descriptor. Returns 0, or -1 with errno. */
static int attach_inside(int mounted, const char *path)
{
    int directory = open_mount_point(path);
    if (directory < 0)
        return -1;
    int result = move_mount(mounted, "", directory, "", MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH);
    int error = errno;
    close(directory);
    errno = error;
    return result;
}

/* Mount the file systems in /dev. Group 5 is `tty` in all distributions. */
static int mount_in_dev(int dev, uid_t owner, const char *shm_bytes)
{
    char user[16], tty[16];
    snprintf(user, sizeof user, "%u", owner);
    snprintf(tty, sizeof tty, "%u", owner + 5);
    const struct option terminals[] = {
        {"ptmxmode", "0666"}, {"mode", "0620"}, {"gid", tty}, {"max", TERMINALS_MAX}, {0}};
    const struct option memory[] = {
        {"size", shm_bytes}, {"mode", "1777"}, {"uid", user}, {"gid", user}, {0}};
    int pts = create_mount("devpts", terminals, NO_PROGRAMS);
    if (pts < 0 || mkdirat(dev, "pts", 0755) != 0 || attach(pts, dev, "pts") != 0)
        return launch_failed("mount /dev/pts");
    int shm = create_mount("tmpfs", memory, NO_PROGRAMS | MOUNT_ATTR_NODEV);
    if (shm < 0 || mkdirat(dev, "shm", 0755) != 0 || attach(shm, dev, "shm") != 0)
        return launch_failed("mount /dev/shm");
    return 0;
}

int mount_dev(uid_t owner, const char *shm_bytes)
{
    char user[16];
    snprintf(user, sizeof user, "%u", owner);
    const struct option options[] = {
        {"size", "256k"}, {"mode", "0755"}, {"uid", user}, {"gid", user}, {0}};
    static const struct option none[] = {{0}};
    /* A virtual machine has all devices of its kernel. */
    int dev = create_mount(in_machine ? "devtmpfs" : "tmpfs", in_machine ? none : options, NO_PROGRAMS);
    if (dev < 0 || attach_inside(dev, "/dev") != 0)
        return launch_failed("mount /dev");
    if (make_devices(dev, owner) != 0)
        return 1;
    if (in_machine)
        unlinkat(dev, "ptmx", 0);
    for (size_t i = 0; i < sizeof links / sizeof *links; i++)
        if (symlinkat(links[i].target, dev, links[i].name) != 0)
            return launch_failed(links[i].name);
    int status = mount_in_dev(dev, owner, shm_bytes);
    close(dev);
    return status;
}

static int mount_proc(void)
{
    static const struct option none[] = {{0}};
    int proc = create_mount("proc", none, NO_PROGRAMS | MOUNT_ATTR_NODEV);
    if (proc < 0 || attach_inside(proc, "/proc") != 0)
        return launch_failed("mount /proc");
    int status = cover_node_files(proc);
    close(proc);
    return status;
}

/* Mount a directory that the agent provides in the lowest layer, read-only, over the image's
 * directory. */
static int mount_own_directory(const char *path)
{
    struct mount_attr read_only = {.attr_set = MOUNT_ATTR_RDONLY | MOUNT_ATTR_NODEV | NO_PROGRAMS};
    int own = clone_lowest(path);
    if (own < 0 || mount_setattr(own, "", AT_EMPTY_PATH, &read_only, sizeof read_only) != 0 ||
        attach_inside(own, path) != 0)
        return launch_failed(path);
    close(own);
    return 0;
}

int mount_kernel_files(uid_t owner, const char *shm_bytes)
{
    int status;
    if ((status = mount_dev(owner, shm_bytes)) != 0 || (status = mount_proc()) != 0)
        return status;
    return mount_own_directory("/sys");
}

int mount_empty_directories(void)
{
    int status;
    if ((status = mount_own_directory("/dev")) != 0 || (status = mount_own_directory("/proc")) != 0)
        return status;
    return mount_own_directory("/sys");
}
