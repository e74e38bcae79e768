#define _GNU_SOURCE
#include "linux.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/magic.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/sysinfo.h>
#include <sys/sysmacros.h>
#include <sys/utsname.h>
#include <sys/vfs.h>
#include <unistd.h>

#include "../launcher/fill.h"
#include "../launcher/inside.h"
#include "../launcher/launch.h"
#include "../launcher/root.h"
#include "init.h"
#include "inner_mounts.h"
#include "own_disk.h"

/* Memory that programs cannot take from the supervisor, its file calls and the kernel. */
#define RESERVED_BYTES (12 * 1024 * 1024)
#define ALL_CGROUPS "/mounts/cgroups"
#define PROGRAMS ALL_CGROUPS "/programs"
/* The cgroup of execs, below the cgroup of all programs. It is needed because a cgroup with
 * processes cannot have child cgroups with limits, which Docker needs. systemd recognizes this
 * name, and treats the parent cgroup as its own. */
#define EXECS "init.scope"
#define NO_PROGRAMS (MS_NOSUID | MS_NODEV | MS_NOEXEC)
#define COUNT(array) (sizeof(array) / sizeof *(array))

int programs_directory_fd = -1;
static int program_count_fd = -1;

/* ── cgroups ──────────────────────────────────────────────────────────────────────────────── */

/* The limits also apply to cgroups that programs create. So memory and processes always remain for
 * the supervisor. */
int create_cgroups(const char *processes_max)
{
    char bytes[32];
    struct sysinfo machine;
    sysinfo(&machine);
    snprintf(bytes, sizeof bytes, "%llu", (unsigned long long)machine.freeram * machine.mem_unit - RESERVED_BYTES);
    mkdir(ALL_CGROUPS, 0755);
    /* With this option, a process enters a cgroup without a wait of some milliseconds (Linux 6.0). */
    if (mount("cgroup2", ALL_CGROUPS, "cgroup2", 0, "favordynmods") && mount("cgroup2", ALL_CGROUPS, "cgroup2", 0, NULL))
        return -1;
    return write_value(ALL_CGROUPS "/cgroup.subtree_control", "+cpu +cpuset +io +memory +pids") ||
           mkdir(PROGRAMS, 0755) || write_value(PROGRAMS "/memory.max", bytes) ||
           write_value(PROGRAMS "/pids.max", processes_max) ||
           (programs_directory_fd = open(PROGRAMS, O_PATH | O_CLOEXEC)) < 0 ||
           (program_count_fd = open(PROGRAMS "/pids.current", O_RDONLY | O_CLOEXEC)) < 0 ||
           write_value(PROGRAMS "/cgroup.procs", "0") || unshare(CLONE_NEWCGROUP) ||
           write_value(ALL_CGROUPS "/cgroup.procs", "0") ||
           mount("cgroup2", ROOT "/sys/fs/cgroup", "cgroup2", NO_PROGRAMS, NULL) ? -1 : 0;
}

int join_programs(void)
{
    int fd = openat(programs_directory_fd, EXECS "/cgroup.procs", O_WRONLY | O_CLOEXEC);
    if (fd < 0) { /* also if a program has removed it */
        mkdirat(programs_directory_fd, EXECS, 0755);
        fd = openat(programs_directory_fd, EXECS "/cgroup.procs", O_WRONLY | O_CLOEXEC);
    }
    return write(fd, "0", 1) == 1 ? join_init() : -1;
}

uint64_t count_programs(void)
{
    char text[32] = "";
    return pread(program_count_fd, text, sizeof text - 1, 0) > 0 ? strtoull(text, NULL, 10) : 0;
}

/* ── devices and mounts ───────────────────────────────────────────────────────────────────── */

/* The kernel loads the modules of these devices when they are opened. */
static int make_devices_of_modules(void)
{
    static const struct {
        const char *path;
        unsigned minor;
        mode_t mode;
    } devices[] = {{"/dev/fuse", 229, 0666}, {"/dev/net/tun", 200, 0666}, {"/dev/loop-control", 237, 0660},
                   {"/dev/mapper/control", 236, 0600}};
    mkdir("/dev/net", 0755);
    mkdir("/dev/mapper", 0755);
    for (size_t i = 0; i < COUNT(devices); i++)
        if ((mknod(devices[i].path, S_IFCHR, makedev(10, devices[i].minor)) != 0 && errno != EEXIST) ||
            chmod(devices[i].path, devices[i].mode) != 0)
            return -1;
    /* As in Docker, only an init system with a terminal has a console. */
    return unlink("/dev/console");
}

/* Open a directory of the root file system, and create it if it is missing. -1 if a volume is there. */
static int open_in_overlay(const char *path)
{
    char part[128];
    struct statfs system;
    int directory = -1;
    for (const char *end = path; end; end = strchr(end + 1, '/')) {
        snprintf(part, sizeof part, "%.*s", (int)(strchrnul(end + 1, '/') - path), path);
        close(directory);
        if ((directory = open(part, O_PATH | O_DIRECTORY | O_CLOEXEC)) < 0 && mkdir(part, 0755) == 0)
            directory = open(part, O_PATH | O_DIRECTORY | O_CLOEXEC);
        if (fstatfs(directory, &system) != 0 || system.f_type != OVERLAYFS_SUPER_MAGIC) {
            close(directory);
            return -1;
        }
    }
    return directory;
}

/* overlayfs cannot be stacked on overlayfs. So container engines get directories on the sandbox's
 * disk. Volumes inside these directories stay visible. */
static void mount_storage(const char *path)
{
    char name[64];
    snprintf(name, sizeof name, "storage-%s", basename(path));
    int covered = open_in_overlay(path), directory = covered < 0 ? -1 : open_or_make(own_disk_fd, name);
    int own = clone_opened(directory);
    close(directory);
    if (own >= 0 && (fill_volume(own, covered, IDS_AS_THEY_ARE, -1) != 0 ||
                     move_mount(own, "", covered, "", MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH) != 0 ||
                     repeat_inner_mounts(covered, own) != 0))
        launch_failed(path);
    close(own);
    close(covered);
}

int complete_linux(int modules)
{
    /* These mount points are in the lowest layer (runtime/vm/launch.py), so that they do not count
     * as changes to the image. */
    static const char *const storage[] = {"/var/lib/containerd", "/var/lib/containers", "/var/lib/docker"};
    char path[128];
    struct utsname kernel;
    uname(&kernel);
    /* A sandbox must start whatever it has at these paths, and also with a full disk. */
    for (size_t i = 0; i < COUNT(storage) && !has_read_only_root; i++)
        mount_storage(storage[i]);
    snprintf(path, sizeof path, "/lib/modules/%s", kernel.release);
    int covered = open_in_overlay(path);
    if (attach(modules, covered, "") != 0)
        close(modules);
    close(covered);
    /* As after a boot with systemd, devices work everywhere, and mounts are shared. */
    return make_devices_of_modules() || mount(NULL, "/", NULL, MS_REMOUNT | MS_BIND, NULL) ||
           mount(NULL, "/", NULL, MS_REC | MS_SHARED, NULL) || write_value("/proc/sys/kernel/modprobe", "/init") ? -1 : 0;
}
