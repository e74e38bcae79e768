#define _GNU_SOURCE
#include "create.h"

#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <linux/capability.h>
#include <linux/filter.h>
#include <linux/magic.h>
#include <linux/openat2.h>
#include <linux/seccomp.h>
#include <sched.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/vfs.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "../calls/listener.h"
#include "../restrictions.h"
#include "../view/file_server.h"
#include "../view/file_thread.h"
#include "devices.h"
#include "images.h"
#include "inside.h"
#include "kernel_files.h"
#include "launch.h"
#include "root.h"
#include "user_namespace.h"
#include "volumes.h"

#define BINDS_MAX 32
#define FILTERS_MAX 4
#define CGROUPS_MAX 16
#define ARGUMENTS_MAX 32
#define LAST_CAPABILITY 63
/* The file in /etc that says for which settings the name files were written. */
#define NAMES_STAMP ".prism-names"
/* Enough for the names of a sandbox, and EXTRA_HOSTS_MAX lines (prism_contract/hardening.py). */
#define NAMES_BYTES_MAX (24 * 1024)

bool keeps_names, is_hostname_in_dns;
const char *extra_hosts = "";

struct bind {
    const char *path;
    int source;
    bool writable;
};

static struct settings {
    rlim_t open_files;
    const char *hostname, *shm_bytes, *resolv, *program, *restrictions;
    int network, pid, disk;
    int filters[FILTERS_MAX], filter_count;
    struct bind binds[BINDS_MAX];
    int bind_count;
    char *cgroups[CGROUPS_MAX];
    int cgroup_count;
    char *arguments[ARGUMENTS_MAX + 1];
    int argument_count;
    bool system_files; /* /dev/fuse can be used */
    bool in_directory; /* `disk` is a directory of the host */
} settings = {.network = -1, .pid = -1, .disk = -1, .hostname = "", .shm_bytes = "", .resolv = ""};

/* The capabilities that Docker gives to a container. */
static const int capabilities[] = {
    CAP_AUDIT_WRITE, CAP_CHOWN,  CAP_DAC_OVERRIDE, CAP_FOWNER,     CAP_FSETID,
    CAP_KILL,        CAP_MKNOD,  CAP_NET_RAW,      CAP_SETFCAP,    CAP_SETGID,
    CAP_SETPCAP,     CAP_SETUID, CAP_SYS_CHROOT,   CAP_NET_BIND_SERVICE,
};

/* The supervisor also needs this capability, for calls/affinity.c. Execs do not get it
 * (start.c). */
#define SUPERVISOR_CAPABILITY CAP_SYS_PTRACE

/* Read one setting. Sources of mounts are opened at once, because STAGE may hide them later.
 * Returns 0, or -1 with errno. */
static int read_setting(const char *key, char *value)
{
    struct settings *s = &settings;
    errno = E2BIG;
    if (strcmp(key, "cgroup") == 0)
        return s->cgroup_count == CGROUPS_MAX ? -1 : (s->cgroups[s->cgroup_count++] = value, 0);
    if (strcmp(key, "filter") == 0)
        return s->filter_count == FILTERS_MAX ? -1 : (s->filters[s->filter_count++] = atoi(value), 0);
    if (strcmp(key, "argument") == 0)
        return s->argument_count == ARGUMENTS_MAX ? -1
                                                  : (s->arguments[s->argument_count++] = value, 0);
    if (strcmp(key, "tree") == 0)
        return add_tree(value);
    if (strcmp(key, "layer") == 0)
        return add_layer(clone_mount(value));
    if (strcmp(key, "layer-mount") == 0)
        return add_layer(atoi(value));
    if (strcmp(key, "public") == 0)
        return make_tree_public(value);
    if (strcmp(key, "snapshot") == 0)
        return add_snapshot_layer(atoi(value));
    if (strcmp(key, "bind") == 0 || strcmp(key, "share") == 0) {
        if (s->bind_count == BINDS_MAX)
            return -1;
        s->binds[s->bind_count].writable = key[0] == 's';
        return (s->binds[s->bind_count].source = clone_mount(value)) < 0 ? -1 : 0;
    }
    if (strcmp(key, "volume") == 0 || strcmp(key, "read-only-volume") == 0)
        return add_volume(atoi(value), key[0] == 'r');
    if (strcmp(key, "own") == 0 || strcmp(key, "sealed") == 0)
        return add_own(value, key[0] == 's', false);
    if (strcmp(key, "sealed-file") == 0)
        return add_own(value, true, true);
    if (strcmp(key, "tmpfs") == 0)
        return add_tmpfs(value);
    if (strcmp(key, "restrictions") == 0)
        return set_restrictions(s->restrictions = value);
    if (strcmp(key, "image") == 0)
        return add_image(value);
    if (strcmp(key, "image-layer") == 0 || strcmp(key, "image-snapshot") == 0)
        return add_image_layer(atoi(value), strcmp(key, "image-snapshot") == 0);
    if (strcmp(key, "file") == 0)
        return add_host_file(value);
    if (strcmp(key, "volume-at") == 0 || strcmp(key, "filled-at") == 0)
        return set_volume_path(value, key[0] == 'f');
    if (strcmp(key, "device") == 0)
        return add_device(value);
    if (strcmp(key, "device-at") == 0)
        return set_device_place(value);
    errno = EINVAL;
    if (strcmp(key, "at") == 0)
        s->binds[s->bind_count++].path = value;
    else if (strcmp(key, "open-files") == 0)
        s->open_files = strtoull(value, NULL, 10);
    else if (strcmp(key, "hostname") == 0)
        s->hostname = value;
    else if (strcmp(key, "shm") == 0)
        s->shm_bytes = value;
    else if (strcmp(key, "resolv") == 0)
        s->resolv = value;
    else if (strcmp(key, "keep-names") == 0)
        keeps_names = true;
    else if (strcmp(key, "hosts") == 0)
        extra_hosts = value;
    else if (strcmp(key, "hostname-in-dns") == 0)
        is_hostname_in_dns = true;
    else if (strcmp(key, "read-only") == 0)
        has_read_only_root = true;
    else if (strcmp(key, "program") == 0)
        s->program = value;
    else if (strcmp(key, "network") == 0)
        s->network = atoi(value);
    else if (strcmp(key, "fill-locks") == 0)
        set_fill_locks(atoi(value));
    else if (strcmp(key, "pid") == 0)
        s->pid = atoi(value);
    else if (strcmp(key, "disk") == 0)
        s->disk = atoi(value);
    else if (strcmp(key, "directory") == 0) {
        s->in_directory = true;
        return (s->disk = clone_mount(value)) < 0 ? -1 : 0;
    } else
        return -1;
    return 0;
}

/* Create a file or directory on which `source` can be mounted, if there is none. */
static int make_mount_point(int source, const char *path)
{
    struct stat status;
    if (fstat(source, &status) != 0)
        return -1;
    int made = S_ISDIR(status.st_mode) ? make_directory(path) : mknod(path, S_IFREG | 0644, 0);
    return made == 0 || errno == EEXIST ? 0 : -1;
}

/* Mount all host files and directories. Their target paths are relative to the directory `top`. */
static int mount_binds(const char *top)
{
    struct mount_attr read_only = {.attr_set = MOUNT_ATTR_RDONLY | MOUNT_ATTR_NOSUID | MOUNT_ATTR_NODEV};
    int root = open(top, O_PATH | O_DIRECTORY | O_CLOEXEC);
    /* gVisor maps the supervisor program into memory. */
    if (!settings.program)
        read_only.attr_set |= MOUNT_ATTR_NOEXEC;
    for (int i = 0; i < settings.bind_count; i++) {
        const struct bind *bind = &settings.binds[i];
        int target = -1;
        if ((settings.program && make_mount_point(bind->source, bind->path) != 0) ||
            (!bind->writable && mount_setattr(bind->source, "", AT_EMPTY_PATH | AT_RECURSIVE,
                                              &read_only, sizeof read_only) != 0) ||
            (target = open_inside(root, bind->path, O_PATH)) < 0 ||
            attach(bind->source, target, "") != 0)
            return launch_failed(bind->path);
        close(target);
    }
    close(root);
    return 0;
}

/* Make ROOT the root directory, and remove the host's file systems from the mount namespace. */
static int change_root(void)
{
    if (chdir(ROOT) != 0 || syscall(SYS_pivot_root, ".", ".") != 0 ||
        umount2(".", MNT_DETACH) != 0 || chdir("/") != 0)
        return launch_failed("change the root directory");
    return 0;
}

/* Write a small file in /etc, with the privileges of the sandbox's root. Code of an earlier run may
 * have replaced the file by anything, or filled the disk. Neither may prevent the sandbox from
 * starting. */
static void write_file(int etc, const char *name, const char *text)
{
    int flags = O_WRONLY | O_CREAT | O_TRUNC | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC;
    int fd = openat(etc, name, flags, 0644);
    if (fd < 0 && unlinkat(etc, name, 0) == 0)
        fd = openat(etc, name, flags, 0644);
    if (fd < 0 || write(fd, text, strlen(text)) < 0)
        launch_failed(name);
    if (fd >= 0)
        close(fd);
}

/* Return whether the name files were written for these settings. */
static bool has_stamp(int etc, const char *stamp)
{
    char found[NAMES_BYTES_MAX];
    int fd = openat(etc, NAMES_STAMP, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC);
    if (fd < 0)
        return false;
    ssize_t length = read(fd, found, sizeof found);
    close(fd);
    return length == (ssize_t)strlen(stamp) && memcmp(found, stamp, (size_t)length) == 0;
}

void write_names(const char *hostname, const char *resolv)
{
    char text[NAMES_BYTES_MAX], stamp[NAMES_BYTES_MAX];
    /* /etc may be a link. It must not lead to another file system, such as /proc, in which this
     * process finds its own descriptors. */
    struct open_how how = {.flags = O_PATH | O_DIRECTORY | O_CLOEXEC,
                           .resolve = RESOLVE_NO_XDEV | RESOLVE_NO_MAGICLINKS};
    int etc = (int)syscall(SYS_openat2, AT_FDCWD, "/etc", &how, sizeof how);
    if (etc < 0) {
        launch_failed("/etc");
        return;
    }
    /* A recovery does not always find the sandbox's own names: its first step has only the files of
     * its image or snapshot. So the stamp decides. */
    snprintf(stamp, sizeof stamp, "%s\n%s%s", hostname, resolv, extra_hosts);
    if (keeps_names && has_stamp(etc, stamp)) {
        close(etc);
        return;
    }
    unlinkat(etc, NAMES_STAMP, 0);
    /* The hostname is the first name on its own line, because `hostname -f` shows the first
     * name. */
    if (is_hostname_in_dns)
        snprintf(text, sizeof text, "127.0.0.1 localhost\n::1 localhost ip6-localhost\n%s", extra_hosts);
    else
        snprintf(text, sizeof text, "127.0.0.1 localhost\n127.0.0.1 %s\n::1 localhost ip6-localhost\n%s",
                 hostname, extra_hosts);
    write_file(etc, "hosts", text);
    snprintf(text, sizeof text, "%s\n", hostname);
    write_file(etc, "hostname", text);
    write_file(etc, "resolv.conf", resolv);
    if (keeps_names)
        write_file(etc, NAMES_STAMP, stamp);
    close(etc);
}

int install_filter(int fd)
{
    static struct sock_filter program[BPF_MAXINSNS];
    ssize_t length = pread(fd, program, sizeof program, 0);
    if (length <= 0)
        return -1;
    struct sock_fprog filter = {(unsigned short)((size_t)length / sizeof *program), program};
    return prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter, 0, 0);
}

static int install_filters(void)
{
    for (int i = 0; i < settings.filter_count; i++)
        if (install_filter(settings.filters[i]) != 0)
            return launch_failed("install a system call filter");
    return 0;
}

/* Let the supervisor intercept some system calls. Without this, a program starts as many threads as
 * the machine has CPUs, and processes that leave the session of their exec outlive its timeout. */
static void begin_calls(void)
{
    int listener = redirect_calls();
    if (listener < 0 || dup2(listener, CALLS_FD) < 0 || close(listener) != 0)
        launch_failed("redirect system calls");
}

/* In a user namespace of its own, a program would have all capabilities, and could reach much more code of
 * the kernel. The system call filter forbids this too. */
static int forbid_user_namespaces(void)
{
    struct statfs system;
    int fd = open("/proc/sys/user/max_user_namespaces", O_WRONLY | O_NONBLOCK | O_CLOEXEC);
    errno = fd < 0 ? errno : ENOTSUP;
    /* On any file system other than procfs, this would be a file of the image, and not a kernel
     * setting. */
    if (fd < 0 || fstatfs(fd, &system) != 0 || system.f_type != PROC_SUPER_MAGIC ||
        write(fd, "0", 1) != 1 || close(fd) != 0)
        return launch_failed("forbid user namespaces");
    return 0;
}

/* Let programs that are executed from now on have only Docker's capabilities. Returns 0 or an exit status. */
static int limit_capabilities(void)
{
    for (int capability = 0; capability <= LAST_CAPABILITY; capability++) {
        bool keep = capability == SUPERVISOR_CAPABILITY;
        for (size_t i = 0; i < sizeof capabilities / sizeof *capabilities; i++)
            keep |= capabilities[i] == capability;
        if (!keep && prctl(PR_CAPBSET_DROP, capability, 0, 0, 0) != 0 && errno != EINVAL)
            return launch_failed("drop a capability");
    }
    return 0;
}

/* Become root of the user namespace, with few capabilities and a filter for system calls. */
static int drop_privileges(int users)
{
    if (become_root(users) != 0 || forbid_user_namespaces() != 0)
        return 1;
    if (!has_read_only_root)
        write_names(settings.hostname, settings.resolv);
    if (limit_capabilities() != 0)
        return 1;
    /* From execveat() on, the process has only the capabilities of the bounding set. Without
     * no_new_privs, only a process with CAP_SYS_ADMIN can install a filter, so this comes first. */
    if (settings.system_files && protect_file_thread() != 0)
        return launch_failed("protect the thread that serves /proc");
    begin_calls();
    return forbid_shared_users() != 0 ? launch_failed("forbid user ids") : install_filters();
}

/* Write the name files in /etc of the root file system at `root`. A child process without privileges
 * on the host does this, because code of an earlier run may have planted links there. Returns 0 or
 * an exit status. */
static int write_names_in_child(const char *root, int users)
{
    int status = 1;
    pid_t pid = fork();
    if (pid == 0) {
        if (chdir(root) != 0 || chroot(".") != 0 || become_root(users) != 0)
            _exit(1);
        write_names(settings.hostname, settings.resolv);
        _exit(0);
    }
    return pid > 0 && waitpid(pid, &status, 0) == pid && status == 0
               ? 0
               : launch_failed("write the files in /etc");
}

/* PID 1 of the sandbox. Executes the supervisor, or returns an exit status. */
static int become_supervisor(int users, uid_t first_id, int program, int ready)
{
    static char *environment[] = {NULL, NULL};
    int status, mapped = settings.in_directory ? -1 : users;
    if (settings.cgroup_count > 0)
        allow_counted_resources();
    if ((status = check_restrictions(settings.cgroup_count == 0)) != 0)
        return status;
    if (settings.restrictions && asprintf(environment, RESTRICTIONS_VARIABLE "=%s", settings.restrictions) < 0)
        return launch_failed("allocate memory");
    /* A fork bomb must not take the CPU time that the supervisor needs to end it. In a cgroup, the
     * priority counts only among the processes of the sandbox. Without permission, it stays as it is. */
    if (settings.cgroup_count > 0)
        setpriority(PRIO_PROCESS, 0, -20);
    if ((status = mount_root(mapped, first_id, settings.disk)) != 0 ||
        (status = mount_kernel_files(first_id, settings.shm_bytes)) != 0 ||
        (status = mount_binds(ROOT)) != 0 || (status = open_mounts(mapped)) != 0)
        return status;
    if (settings.system_files) {
        bool mounted = mount_file_server(STAGE "/disk") == 0;
        if (!mounted) /* as in some containers; then programs see the machine's files */
            launch_failed("mount a FUSE file system");
        /* Now the parent begins to serve the files. */
        if (write(ready, "", 1) != 1 || (mounted && mount_system_files(STAGE "/disk", ROOT) != 0))
            return launch_failed("mount the files in /proc that describe the sandbox");
    }
    if ((status = change_root()) != 0 || (status = mount_volumes("/", users, first_id)) != 0 ||
        (status = hold_directories()) != 0)
        return status;
    /* Without privileges, this process could write the files, but no longer change its mounts. */
    if (has_read_only_root && ((status = write_names_in_child("/", users)) != 0 || (status = make_root_read_only()) != 0))
        return status;
    if ((status = drop_privileges(users)) != 0)
        return status;
    /* Fails if the parent was killed, because the start was cancelled. */
    if (write(ready, "", 1) != 1)
        return launch_failed("report that the sandbox is ready");
    syscall(SYS_execveat, program, "", settings.arguments, environment, AT_EMPTY_PATH);
    return launch_failed("execute the supervisor");
}

/* Mount the root file system, and execute the program that isolates the sandbox (runsc). */
static int execute_program(int users, uid_t first_id)
{
    static char *environment[] = {NULL};
    int status, mapped = settings.in_directory ? -1 : users;
    if ((status = mount_root(mapped, first_id, settings.disk)) != 0 ||
        (status = mount_empty_directories()) != 0 || (status = mount_binds("/")) != 0 ||
        (status = write_names_in_child(ROOT, users)) != 0 || (status = open_mounts(mapped)) != 0 ||
        (status = mount_volumes(ROOT, users, first_id)) != 0 || (status = make_root_read_only()) != 0)
        return status;
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0)
        return launch_failed("no_new_privs");
    if (install_filters() != 0)
        return 1;
    execve(settings.program, settings.arguments, environment);
    return launch_failed(settings.program);
}

/* Create a time namespace whose monotonic and boot clocks start now, so that `uptime` shows the
 * time since the start of the sandbox. */
static int begin_time(void)
{
    struct timespec monotonic, boot;
    char text[128];
    if (unshare(CLONE_NEWTIME) != 0 || clock_gettime(CLOCK_MONOTONIC, &monotonic) != 0 ||
        clock_gettime(CLOCK_BOOTTIME, &boot) != 0)
        return -1;
    snprintf(text, sizeof text, "monotonic -%lld 0\nboottime -%lld 0\n", (long long)monotonic.tv_sec,
             (long long)boot.tv_sec);
    int fd = open("/proc/self/timens_offsets", O_WRONLY | O_CLOEXEC);
    ssize_t done = fd < 0 ? -1 : write(fd, text, strlen(text));
    if (fd >= 0)
        close(fd);
    return done < 0 ? -1 : 0;
}

int read_settings(int argc, char **argv, int (*take)(const char *key, char *value))
{
    for (int i = 0; i < argc; i++) {
        char *value = strchr(argv[i], '=');
        if (!value)
            return 2;
        *value = 0;
        if (take(argv[i], value + 1) != 0)
            return launch_failed(value + 1);
    }
    return 0;
}

int create_sandbox(int users, uid_t first_id, int argc, char **argv)
{
    int ready[2], program = open("/proc/self/exe", O_PATH | O_CLOEXEC);
    char byte, text[32];
    int status = read_settings(argc, argv, read_setting);
    if (status != 0)
        return status;
    if (prepare_process(settings.open_files, settings.cgroup_count, settings.cgroups) != 0)
        return 1;
    if (settings.network >= 0 && setns(settings.network, CLONE_NEWNET) != 0)
        return launch_failed("enter the sandbox's network namespace");
    if (settings.program)
        return execute_program(users, first_id);
    settings.system_files = open_system_files() == 0;
    /* The cgroup namespace begins at the cgroup that the process is in now. */
    if (unshare(CLONE_NEWPID | CLONE_NEWIPC | CLONE_NEWUTS | CLONE_NEWCGROUP) != 0 ||
        sethostname(settings.hostname, strlen(settings.hostname)) != 0 ||
        pipe2(ready, O_CLOEXEC) != 0)
        return launch_failed("create namespaces");
    if (begin_time() != 0) /* Without a time namespace, `uptime` shows the machine's uptime. */
        launch_failed("create a time namespace");
    pid_t pid = fork();
    if (pid < 0)
        return launch_failed("fork");
    if (pid == 0) {
        close(ready[0]);
        _exit(become_supervisor(users, first_id, program, ready[1]));
    }
    close(ready[1]);
    /* PID 1 writes one byte when its setup is complete. The pipe is closed when PID 1 has executed
     * the supervisor; from then on the agent can find it by its arguments. */
    if (settings.system_files && read(ready[0], &byte, 1) == 1)
        serve_system_files_until(ready[0], first_id);
    if (read(ready[0], &byte, 1) != 1 || read(ready[0], &byte, 1) != 0)
        return 1;
    int length = snprintf(text, sizeof text, "%d", pid);
    return write(settings.pid, text, (size_t)length) == length ? 0 : launch_failed("report the pid");
}
