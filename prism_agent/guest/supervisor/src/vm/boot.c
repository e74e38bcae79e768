#define _GNU_SOURCE
#include "boot.h"

#include <errno.h>
#include <fcntl.h>
#include <glob.h>
#include <poll.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/reboot.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../launcher/create.h"
#include "../launcher/images.h"
#include "../launcher/kernel_files.h"
#include "../launcher/launch.h"
#include "../launcher/root.h"
#include "../launcher/volumes.h"
#include "../restrictions.h"
#include "../state.h"
#include "channel.h"
#include "linux.h"
#include "modules.h"
#include "network.h"
#include "own_disk.h"
#include "resuming.h"

#define SETTINGS_BYTES_MAX (1024 * 1024)
#define NO_PROGRAMS (MS_NOSUID | MS_NODEV | MS_NOEXEC)

static int modules = -1;
static const char *sandbox_id = "", *hostname = "", *resolv = "", *shm_bytes = "", *processes = "max", *gateway = "";

static _Noreturn void fail(const char *what)
{
    launch_failed(what);
    if (getpid() == 1)
        reboot(RB_POWER_OFF); /* in the supervisor's namespace, this only ends the supervisor */
    _exit(1);
}

static void must(int result, const char *what)
{
    if (result < 0)
        fail(what);
}

static void mount_at(const char *source, const char *path, const char *type, unsigned long flags, const char *options)
{
    mkdir(path, 0755);
    must(mount(source, path, type, flags, options), source);
}

/* ── disks ────────────────────────────────────────────────────────────────────────────────── */

/* Return a mount of a directory, or of the layer on a device. */
static int open_source(const char *source)
{
    char path[64];
    struct stat status;
    /* The suffix "/." triggers the mount of a directory that is a separate file system on the
     * node. */
    snprintf(path, sizeof path, "%s/.", source);
    if (stat(path, &status) == 0)
        return clone_mount(path);
    snprintf(path, sizeof path, "/mounts/%s", basename(source));
    mount_at(source, path, "erofs", MS_RDONLY, NULL);
    return clone_mount(path);
}

static int mount_own_disk(const char *device)
{
    mount_at(device, "/mounts/own", "ext4", 0, "noinit_itable,discard");
    open_own_disk("/mounts/own", device);
    return clone_mount("/mounts/own");
}

/* ── settings ─────────────────────────────────────────────────────────────────────────────── */

static int load_module(const char *path)
{
    int fd = open(path, O_RDONLY | O_CLOEXEC), result = (int)syscall(SYS_finit_module, fd, "", 0);
    return result != 0 ? -1 : close(fd) | unlink(path);
}

static int apply(const char *key, const char *value, int *disk)
{
    char path[64];
    errno = EINVAL;
    if (strcmp(key, "module") == 0)
        return load_module(value);
    if (strcmp(key, "disk") == 0)
        return *disk = mount_own_disk(value);
    if (strcmp(key, "tree") == 0)
        return add_tree(value);
    if (strcmp(key, "layer") == 0)
        return add_layer(open_source(value));
    if (strcmp(key, "volume") == 0 || strcmp(key, "read-only-volume") == 0)
        return add_volume(open_source(value), key[0] == 'r');
    if (strcmp(key, "own") == 0 || strcmp(key, "sealed") == 0 || strcmp(key, "sealed-file") == 0)
        return add_own(value, key[0] == 's', strcmp(key, "sealed-file") == 0);
    if (strcmp(key, "tmpfs") == 0)
        return add_tmpfs(value);
    if (strcmp(key, "restrictions") == 0)
        return set_restrictions(value);
    if (strcmp(key, "image") == 0)
        return add_image(value);
    if (strcmp(key, "image-layer") == 0 || strcmp(key, "image-snapshot") == 0)
        return add_image_layer(open_source(value), strcmp(key, "image-snapshot") == 0);
    if (strcmp(key, "volume-at") == 0 || strcmp(key, "filled-at") == 0)
        return set_volume_path(value, key[0] == 'f');
    if (strcmp(key, "address") == 0)
        return set_own_address(value);
    if (strcmp(key, "network6") == 0)
        return join_ipv6_network(value);
    if (strcmp(key, "member") == 0)
        return set_member_address(value);
    if (strcmp(key, "gateway") == 0)
        return gateway = value, add_route("0.0.0.0", "0.0.0.0", gateway);
    if (strcmp(key, "outside") == 0)
        return add_route(value, "255.255.255.255", gateway);
    if (strcmp(key, "share") == 0) {
        snprintf(path, sizeof path, "/shares/%s", value);
        mount_at(value, path, "virtiofs", MS_NODEV, NULL);
    } else if (strcmp(key, "modules") == 0) {
        mount_at(value, MODULES, "erofs", MS_RDONLY, NULL);
        return modules = clone_mount(MODULES);
    } else if (strcmp(key, "hostname") == 0)
        hostname = value;
    else if (strcmp(key, "sandbox") == 0)
        sandbox_id = value;
    else if (strcmp(key, "resolv") == 0)
        resolv = value;
    else if (strcmp(key, "keep-names") == 0)
        keeps_names = true;
    else if (strcmp(key, "hosts") == 0)
        extra_hosts = value;
    else if (strcmp(key, "hostname-in-dns") == 0)
        is_hostname_in_dns = true;
    else if (strcmp(key, "read-only") == 0)
        has_read_only_root = true;
    else if (strcmp(key, "shm") == 0)
        shm_bytes = value;
    else if (strcmp(key, "processes") == 0)
        processes = value;
    else if (strcmp(key, "open-files") == 0)
        open_files_max = (rlim_t)atoll(value);
    else
        return -1;
    return 0;
}

/* Apply all settings, and return the mount of the sandbox's disk. */
static int apply_settings(void)
{
    char *text = calloc(1, SETTINGS_BYTES_MAX + 1);
    int fd = open("/settings", O_RDONLY | O_CLOEXEC), disk = -1;
    must((int)read(fd, text, SETTINGS_BYTES_MAX), "/settings");
    close(fd);
    for (char *key = text, *value; (value = strchr(key, '=')); key = value + strlen(value) + 1) {
        *value++ = 0;
        must(apply(key, value, &disk), value);
    }
    return disk;
}

static void set_up_kernel(void)
{
    static const char *const values[][2] = {
        /* As in Docker, everybody may use ports below 1024, and ping. */
        {"/proc/sys/net/ipv4/ip_unprivileged_port_start", "0"},
        {"/proc/sys/net/ipv4/ping_group_range", "0 2147483647"},
        /* Write back early, because a machine that is killed loses data that is not on its disk
         * yet. */
        {"/proc/sys/vm/dirty_expire_centisecs", "200"},
        {"/proc/sys/vm/dirty_writeback_centisecs", "200"},
    };
    for (size_t i = 0; i < sizeof values / sizeof *values; i++)
        must(write_value(values[i][0], values[i][1]), values[i][0]);
    must(start_loopback(), "lo");
    must(sethostname(hostname, strlen(hostname)), "hostname");
    struct rlimit files = {1024 * 1024, 1024 * 1024};
    must(setrlimit(RLIMIT_NOFILE, &files), "setrlimit");
}

/* The kernel adds the port a moment after its driver is loaded. The agent limits the time of the boot. */
static void open_channel(void)
{
    for (glob_t found; channel_fd < 0; globfree(&found))
        if (glob("/dev/vport*", 0, NULL, &found) != 0 ||
            (channel_fd = open(found.gl_pathv[0], O_RDWR | O_NONBLOCK | O_CLOEXEC)) < 0)
            usleep(1000);
    /* The port is hung up until QEMU has reported that the other end is open. Do not test this with a
     * read, because the bridge may have sent a frame already. */
    while (poll(&(struct pollfd){channel_fd, 0, 0}, 1, 0) != 0)
        usleep(1000);
}

/* ── the supervisor and its programs ──────────────────────────────────────────────────────── */

static void mount_kernel_directory(const char *type, const char *path)
{
    char place[32];
    int directory = open_mount_point(path);
    snprintf(place, sizeof place, "/proc/self/fd/%d", directory);
    must(mount(type, place, type, NO_PROGRAMS, NULL), path);
    close(directory);
}

static void enter_sandbox(int disk)
{
    if (mount_root(IDS_AS_THEY_ARE, 0, disk) != 0 || mount_dev(0, shm_bytes) != 0)
        _exit(1);
    mount_kernel_directory("proc", "/proc");
    mount_kernel_directory("sysfs", "/sys");
    must(create_cgroups(processes), "create the cgroups");
    if (open_mounts(IDS_AS_THEY_ARE) != 0)
        _exit(1);
    /* The kernel's initial root file system cannot be unmounted, only covered. */
    must(chdir(ROOT) || mount(".", "/", NULL, MS_MOVE, NULL) || chroot(".") || chdir("/") ? -1 : 0, "change the root");
    if (mount_volumes("/", IDS_AS_THEY_ARE, 0) != 0)
        _exit(1);
    must(complete_linux(modules), "create devices and mounts");
    write_names(hostname, resolv);
    if (make_root_read_only() != 0)
        _exit(1);
    setpriority(PRIO_PROCESS, 0, -20);
}

static void flush_at_exit(void)
{
    flush_channel();
}

void boot_machine(void)
{
    in_machine = true;
    umask(022);
    mount_at("devtmpfs", "/dev", "devtmpfs", 0, NULL);
    mount_at("proc", "/proc", "proc", 0, NULL);
    mount_at("sysfs", "/sys", "sysfs", 0, NULL);
    int disk = apply_settings();
    set_up_kernel();
    open_channel();
    prepare_resuming(sandbox_id, hostname, resolv);
    must(unshare(CLONE_NEWPID), "create a PID namespace");
    pid_t pid = fork();
    must(pid, "fork");
    if (pid == 0) {
        enter_sandbox(disk);
        atexit(flush_at_exit);
        return;
    }
    waitpid(pid, NULL, 0);
    sync();
    /* The bridge stops the machine when it has read all output. If the last frame is incomplete, it
     * cannot, so power off after a delay. */
    send_frame(FRAME_END, 0, NULL, 0);
    flush_channel();
    sleep(5);
    reboot(RB_POWER_OFF);
    _exit(0);
}
