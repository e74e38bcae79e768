#define _GNU_SOURCE
#include "jail.h"

#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <sched.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <unistd.h>

#include "create.h"
#include "launch.h"
#include "public.h"
#include "root.h"
#include "user_namespace.h"

#define LIST_MAX 1024
#define PROGRAMS_MAX 4
/* Enough for LAYERS_MAX in prism_agent/data/images/manifests.py, and for all volumes. */
#define SHARES_MAX 256
/* A file server keeps a descriptor open for each file that the guest has looked up. */
#define OPEN_FILES (1024 * 1024)
/* The launcher's descriptor numbers are below this value (wait.c). */
#define FDS_END 1024
/* The group of QEMU and the bridge. The firewall recognizes QEMU's sockets by it (network/policy.py). */
#define NO_GROUP 65534

struct list {
    char *items[LIST_MAX + 1];
    int count;
};

static struct program {
    const char *kind, *value;
    struct list arguments, variables;
    bool keeps[FDS_END];
} programs[PROGRAMS_MAX];

static struct share {
    int mount_fd;
    bool read_only;
    const char *path;
    bool is_public;
    int empty; /* for show_only_public() */
} shares[SHARES_MAX];

static struct list cgroups, filters;
static int program_count, share_count, network = -1, pid_fd = -1;
static bool has_kvm;
static const char *resolv = "";
static rlim_t file_bytes;

static int append(struct list *list, char *item)
{
    return list->count == LIST_MAX ? -1 : (list->items[list->count++] = item, 0);
}

static int add_share(int mount_fd, bool read_only)
{
    if (mount_fd < 0 || share_count == SHARES_MAX)
        return -1;
    shares[share_count++] = (struct share){mount_fd, read_only, "", false, -1};
    return 0;
}

/* Returns 0, or -1 with errno. */
static int read_setting(const char *key, char *value)
{
    int number = atoi(value);
    errno = E2BIG;
    if (strcmp(key, "cgroup") == 0)
        return append(&cgroups, value);
    if (strcmp(key, "filter") == 0)
        return append(&filters, value);
    if (strcmp(key, "layer") == 0)
        return add_share(clone_mount(value), true);
    if (strcmp(key, "public") == 0 && share_count > 0) {
        shares[share_count - 1].is_public = true;
        return value[0] && (shares[share_count - 1].empty = clone_mount(value)) < 0 ? -1 : 0;
    }
    if (strcmp(key, "volume") == 0 || strcmp(key, "read-only-volume") == 0)
        return add_share(number, key[0] == 'r');
    if (strcmp(key, "argument") == 0 && program_count > 0)
        return append(&programs[program_count - 1].arguments, value);
    if (strcmp(key, "variable") == 0 && program_count > 0)
        return append(&programs[program_count - 1].variables, value);
    errno = EINVAL;
    if ((strcmp(key, "server") == 0 || strcmp(key, "program") == 0 || strcmp(key, "bridge") == 0) &&
        program_count < PROGRAMS_MAX) {
        programs[program_count].kind = key;
        programs[program_count++].value = value;
    } else if (strcmp(key, "keep") == 0 && program_count > 0 && number >= 0 && number < FDS_END)
        programs[program_count - 1].keeps[number] = true;
    else if (strcmp(key, "at") == 0 && share_count > 0)
        shares[share_count - 1].path = value;
    else if (strcmp(key, "network") == 0)
        network = number;
    else if (strcmp(key, "pid") == 0)
        pid_fd = number;
    else if (strcmp(key, "resolv") == 0)
        resolv = value;
    else if (strcmp(key, "kvm") == 0)
        has_kvm = true;
    else if (strcmp(key, "file-bytes") == 0)
        file_bytes = strtoull(value, NULL, 10);
    else
        return -1;
    return 0;
}

static int make_device(const char *path, unsigned major, unsigned minor, mode_t mode, uid_t owner)
{
    return mknod(path, S_IFCHR, makedev(major, minor)) || chown(path, owner, owner) || chmod(path, mode);
}

/* Mount a share at shares/KIND/NAME. The node's kernel keeps it read-only, whatever the guest does. */
static int mount_share(const struct share *share, int users, uid_t first_id)
{
    char path[128], above[128];
    struct mount_attr attributes = {.attr_set = MOUNT_ATTR_NODEV | MOUNT_ATTR_NOSUID | MOUNT_ATTR_NOEXEC};
    snprintf(path, sizeof path, "shares/%s", share->path);
    snprintf(above, sizeof above, "shares/%.*s", (int)strcspn(share->path, "/"), share->path);
    return (make_directory(above) != 0 && errno != EEXIST) || chown(above, first_id, first_id) ||
           make_directory(path) || map_ids(share->mount_fd, users, share->read_only) ||
           mount_setattr(share->mount_fd, "", AT_EMPTY_PATH, &attributes, sizeof attributes) ||
           attach(share->mount_fd, AT_FDCWD, path) || (share->is_public && show_only_public(path, share->empty));
}

static int enter_root(int users, uid_t first_id)
{
    struct mount_attr read_only = {.attr_set = MOUNT_ATTR_RDONLY | MOUNT_ATTR_NOSUID};
    int system = clone_mount("/usr");
    if (mount(NULL, "/", NULL, MS_REC | MS_PRIVATE, NULL) || mount("prism", STAGE, "tmpfs", 0, "size=1m,mode=0755") ||
        chdir(STAGE) || make_directory("usr") ||
        mount_setattr(system, "", AT_EMPTY_PATH, &read_only, sizeof read_only) || attach(system, AT_FDCWD, "usr") ||
        symlink("usr/lib", "lib") || symlink("usr/lib64", "lib64") || make_directory("proc") ||
        mount("proc", "proc", "proc", MS_RDONLY | MS_NOSUID | MS_NODEV | MS_NOEXEC, "hidepid=2") ||
        mkdir("shares", 0700) || chown("shares", first_id, first_id))
        return launch_failed("create the root directory of the jail");
    /* QEMU forwards the guest's DNS queries to the server in this file. */
    if (make_directory("etc") || mknod("etc/resolv.conf", S_IFREG | 0644, 0) || write_value("etc/resolv.conf", resolv))
        return launch_failed("/etc/resolv.conf");
    if (make_directory("dev") || make_device("dev/null", 1, 3, 0666, 0) || make_device("dev/random", 1, 8, 0666, 0) ||
        make_device("dev/urandom", 1, 9, 0666, 0) ||
        (has_kvm && make_device("dev/kvm", 10, 232, 0600, first_id + QEMU_USER)))
        return launch_failed("create the devices of the jail");
    for (int i = 0; i < share_count; i++)
        if (mount_share(&shares[i], users, first_id))
            return launch_failed(shares[i].path);
    if (syscall(SYS_pivot_root, ".", ".") || umount2(".", MNT_DETACH) || chdir("/") ||
        mount_setattr(AT_FDCWD, "/", 0, &read_only, sizeof read_only))
        return launch_failed("change the root directory");
    return 0;
}

/* Permanently become a host user without any capability, and install the seccomp filters. */
static int give_up_rights(uid_t user)
{
    if (setgroups(0, NULL) || setresgid(NO_GROUP, NO_GROUP, NO_GROUP) || setresuid(user, user, user))
        return launch_failed("change the user");
    for (int i = 0; i < filters.count; i++)
        if (install_filter(atoi(filters.items[i])) != 0)
            return launch_failed("install a system call filter");
    return 0;
}

static void close_others_at_exec(const struct program *program)
{
    for (int fd = 3; fd < FDS_END; fd++)
        fcntl(fd, F_SETFD, program->keeps[fd] ? 0 : FD_CLOEXEC);
}

/* In a child: execute a server or QEMU. Returns an exit status. */
static int execute(const struct program *program, int users, uid_t first_id, int console)
{
    struct rlimit size = {file_bytes, file_bytes};
    bool is_server = program->kind[0] == 's';
    if (dup2(console, STDOUT_FILENO) < 0 || dup2(console, STDERR_FILENO) < 0 ||
        (is_server ? become_root(users) || forbid_shared_users()
                   : setrlimit(RLIMIT_FSIZE, &size) || give_up_rights(first_id + QEMU_USER)))
        return 1;
    close_others_at_exec(program);
    execve(program->value, program->arguments.items, program->variables.items);
    return launch_failed(program->value);
}

/* PID 1 of the jail. Starts the programs and executes the bridge, or returns an exit status. */
static int become_bridge(int users, uid_t first_id, int own_program)
{
    static char *environment[] = {NULL};
    struct program *bridge = &programs[program_count - 1];
    char descriptors[128];
    int console[2];
    if (enter_root(users, first_id) != 0)
        return 1;
    if (pipe2(console, O_CLOEXEC) != 0 || console[0] >= FDS_END || prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0)
        return launch_failed("create the console");
    for (const struct program *program = programs; program < bridge; program++) {
        pid_t pid = fork();
        if (pid == 0)
            _exit(execute(program, users, first_id, console[1]));
        if (pid < 0)
            return launch_failed("fork");
    }
    if (give_up_rights(first_id + BRIDGE_USER) != 0)
        return 1;
    bridge->keeps[console[0]] = true;
    close_others_at_exec(bridge);
    snprintf(descriptors, sizeof descriptors, "%s,%d", bridge->value, console[0]);
    char *arguments[] = {"prism-supervisor", "supervise", "bridge", descriptors, "-", bridge->arguments.items[0], NULL};
    syscall(SYS_execveat, own_program, "", arguments, environment, AT_EMPTY_PATH);
    return launch_failed("execute the bridge");
}

int create_jail(int users, uid_t first_id, int argc, char **argv)
{
    int ready[2], own_program = open("/proc/self/exe", O_PATH | O_CLOEXEC);
    int status = read_settings(argc, argv, read_setting);
    if (status != 0)
        return status;
    if (program_count == 0 || prepare_process(OPEN_FILES, cgroups.count, cgroups.items) != 0)
        return 1;
    if (network >= 0 && setns(network, CLONE_NEWNET) != 0)
        return launch_failed("enter the sandbox's network namespace");
    if (unshare(CLONE_NEWPID | CLONE_NEWIPC | CLONE_NEWUTS | CLONE_NEWCGROUP) != 0 || pipe2(ready, O_CLOEXEC) != 0)
        return launch_failed("create namespaces");
    pid_t pid = fork();
    if (pid < 0)
        return launch_failed("fork");
    if (pid == 0)
        _exit(become_bridge(users, first_id, own_program));
    /* The pipe is closed when all programs have been executed or have failed. */
    close(ready[1]);
    return read(ready[0], &(char){0}, 1) == 0 && dprintf(pid_fd, "%d", pid) > 0 ? 0 : launch_failed("report the pid");
}
