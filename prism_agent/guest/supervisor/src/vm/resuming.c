#define _GNU_SOURCE
#include "resuming.h"

#include <arpa/inet.h>
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <glob.h>
#include <linux/inet_diag.h>
#include <linux/netlink.h>
#include <linux/random.h>
#include <linux/sock_diag.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../epoll.h"
#include "../launcher/create.h"
#include "../launcher/root.h"
#include "linux.h"
#include "network.h"
#include "own_disk.h"
#include "status.h"
#include "streams.h"

#define BOOT_ID "/proc/sys/kernel/random/boot_id"
/* Podman stores the boot ID in these files. Since Podman 5, all its commands fail if the machine's
 * boot ID differs from the stored one. */
#define PODMAN_STATE "{/run/libpod,/run/user/*/libpod/tmp,/tmp/*-run-*/libpod/tmp}/alive"

static int random_fd = -1, secrets_fd = -1, boot_id_fd = -1;
static char sandbox_id[128];
static const char *hostname, *resolv;
static bool is_held;

void prepare_resuming(const char *first_id, const char *first_hostname, const char *first_resolv)
{
    snprintf(sandbox_id, sizeof sandbox_id, "%s", first_id);
    hostname = first_hostname;
    resolv = first_resolv;
    random_fd = open("/dev/urandom", O_WRONLY | O_CLOEXEC);
    boot_id_fd = open("/boot_id", O_WRONLY | O_CREAT | O_CLOEXEC, 0444);
    secrets_fd = open("/secrets", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
}

/* Returns 0 or an errno. */
static int write_at(int directory, const char *name, int flags, const char *content, size_t bytes)
{
    int fd = openat(directory, name, O_WRONLY | O_CLOEXEC | flags, 0444);
    int error = fd < 0 || write(fd, content, bytes) < 0 ? errno : 0;
    close_fd(&fd);
    return error;
}

static int freeze_programs(bool is_frozen)
{
    is_held = is_frozen;
    return write_at(programs_directory_fd, "cgroup.freeze", 0, is_frozen ? "1" : "0", 1);
}

void hold_machine(uint64_t number)
{
    /* Freeze the disk first, because flushing its data may depend on a program, such as a FUSE
     * server. */
    char error = (char)(freeze_disk() ? freeze_programs(true) : errno);
    send_frame(FRAME_HELD, number, &error, 1);
    flush_channel();
    /* Send nothing more. The bridge sends nothing either, until the machine is saved. */
    if (!has_further_frames())
        poll(&(struct pollfd){channel_fd, POLLIN, 0}, 1, -1);
}

void thaw_unless_resumed(const struct frame *frame)
{
    /* Not at other frames: a new bridge can send one about a saved exec before FRAME_RESUME. */
    if (is_held && frame->kind == FRAME_CLOCK)
        freeze_programs(false);
}

/* ── changes in a machine that was resumed ────────────────────────────────────────────────── */

static int reseed(const char *seed)
{
    struct {
        int bits, bytes;
        char seed[SEED_BYTES];
    } entropy = {8 * SEED_BYTES, SEED_BYTES, ""};
    memcpy(entropy.seed, seed, SEED_BYTES);
    return ioctl(random_fd, RNDADDENTROPY, &entropy) || ioctl(random_fd, RNDRESEEDCRNG) ? errno : 0;
}

/* The kernel cannot change its boot ID, so a file is mounted over it. The /proc of an init system
 * is left unchanged, because journalctl finds entries by the ID that journald has read. Errors are
 * ignored: a copy must resume regardless of what root has done to /proc. */
static void renew_boot_id(void)
{
    glob_t found;
    if (glob(PODMAN_STATE, GLOB_BRACE, NULL, &found) == 0) {
        globfree(&found);
        return;
    }
    char id[37];
    int source = open("/proc/sys/kernel/random/uuid", O_RDONLY | O_CLOEXEC);
    if (read(source, id, sizeof id) == sizeof id && pwrite(boot_id_fd, id, sizeof id, 0) == sizeof id) {
        umount2(BOOT_ID, MNT_DETACH); /* in the copy of a copy */
        int cover = open_tree(boot_id_fd, "", AT_EMPTY_PATH | OPEN_TREE_CLONE | OPEN_TREE_CLOEXEC);
        if (attach(cover, AT_FDCWD, BOOT_ID) != 0)
            close_fd(&cover);
    }
    close_fd(&source);
}

static void remove_secrets(void)
{
    DIR *directory = fdopendir(openat(secrets_fd, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC));
    for (struct dirent *entry; directory && (entry = readdir(directory));)
        unlinkat(secrets_fd, entry->d_name, 0);
    if (directory)
        closedir(directory);
}

struct outside {
    struct in_addr address;
    struct in6_addr network6;
    /* The address that the guest had in a private network, and no longer has; 0 if there is none. */
    uint32_t lost_address;
};

static bool leads_outside(const struct inet_diag_msg *found, const struct outside *outside)
{
    const uint32_t *source = found->id.idiag_src;
    bool is_mapped = !source[0] && !source[1] && source[2] == htonl(0xffff);
    uint32_t ipv4 = found->idiag_family == AF_INET ? source[0] : is_mapped ? source[3] : 0;
    if (ipv4 && ipv4 == outside->lost_address)
        return true;
    if (memcmp(source, found->id.idiag_dst, sizeof found->id.idiag_src) == 0)
        return false;
    return ipv4 ? ipv4 == outside->address.s_addr : memcmp(source, &outside->network6, 8) == 0;
}

/* Reset the connections to the outside. Their other end was the previous QEMU, so a program that
 * only reads would wait forever. */
static void end_connections(uint8_t family, const struct outside *outside)
{
    static _Alignas(struct nlmsghdr) char found[32 * 1024];
    struct {
        struct nlmsghdr header;
        struct inet_diag_req_v2 body;
    } request = {{sizeof request, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST | NLM_F_DUMP, 0, 0},
                 {family, IPPROTO_TCP, 0, 0, ~(1u << TCP_LISTEN | 1u << TCP_TIME_WAIT | 1u << TCP_CLOSE), {0}}};
    int list = socket(AF_NETLINK, SOCK_DGRAM | SOCK_CLOEXEC, NETLINK_SOCK_DIAG);
    int destroy = socket(AF_NETLINK, SOCK_DGRAM | SOCK_CLOEXEC, NETLINK_SOCK_DIAG);
    bool has_more = send(list, &request, sizeof request, 0) > 0;
    request.header = (struct nlmsghdr){sizeof request, SOCK_DESTROY, NLM_F_REQUEST, 0, 0};
    for (ssize_t left; has_more && (left = recv(list, found, sizeof found, 0)) > 0;)
        for (struct nlmsghdr *each = (void *)found; has_more && NLMSG_OK(each, left); each = NLMSG_NEXT(each, left))
            if ((has_more = each->nlmsg_type == SOCK_DIAG_BY_FAMILY) && leads_outside(NLMSG_DATA(each), outside)) {
                request.body.id = ((struct inet_diag_msg *)NLMSG_DATA(each))->id;
                send(destroy, &request, sizeof request, 0);
            }
    close_fd(&list);
    close_fd(&destroy);
}

/* Write the name files. A child with mounts of its own can do that under a read-only root too. */
static void rewrite_names(void)
{
    if (!has_read_only_root) {
        write_names(hostname, resolv);
        return;
    }
    pid_t pid = fork();
    if (pid == 0) {
        if (unshare(CLONE_NEWNS) == 0 && mount(NULL, "/", NULL, MS_REMOUNT | MS_BIND, NULL) == 0)
            write_names(hostname, resolv);
        _exit(0);
    }
    if (pid > 0)
        waitpid(pid, NULL, 0);
}

/* Returns 0 or an errno. */
static int apply_settings(char *text, const char *end)
{
    const char *new_hostname = hostname, *new_resolv = resolv, *member = "0.0.0.0";
    struct outside outside = {0};
    int error = 0;
    remove_secrets();
    keeps_names = false;
    for (char *key = text, *value, *next; !error && key < end && (value = strchr(key, '=')); key = next) {
        *value++ = 0;
        next = value + strlen(value) + 1;
        if (strcmp(key, "sandbox") == 0 && strcmp(value, sandbox_id) != 0) {
            snprintf(sandbox_id, sizeof sandbox_id, "%s", value);
            renew_boot_id();
        } else if (strcmp(key, "hostname") == 0 && strcmp(value, hostname) != 0)
            new_hostname = strdup(value);
        else if (strcmp(key, "resolv") == 0 && strcmp(value, resolv) != 0)
            new_resolv = strdup(value);
        else if (strcmp(key, "keep-names") == 0)
            keeps_names = true;
        else if (strcmp(key, "processes") == 0)
            error = write_at(programs_directory_fd, "pids.max", 0, value, strlen(value));
        else if (strcmp(key, "address") == 0)
            inet_pton(AF_INET, value, &outside.address);
        else if (strcmp(key, "member") == 0)
            member = value;
        else if (strcmp(key, "network6") == 0)
            inet_pton(AF_INET6, value, &outside.network6);
        else if (strcmp(key, "secret") == 0) {
            size_t bytes = strtoul(value, &value, 10);
            error = write_at(secrets_fd, value + 1, O_CREAT | O_TRUNC, next, bytes);
            next += bytes;
        }
    }
    if (!new_hostname || !new_resolv)
        return ENOMEM;
    /* Rewrite the files only after a change, so that they otherwise keep what programs have
     * added. */
    if (new_hostname != hostname || new_resolv != resolv) {
        hostname = new_hostname;
        resolv = new_resolv;
        rewrite_names();
        sethostname(hostname, strlen(hostname));
    }
    bool has_moved = inet_addr(member) != member_address;
    outside.lost_address = has_moved ? member_address : 0;
    if (outside.address.s_addr) {
        end_connections(AF_INET, &outside);
        end_connections(AF_INET6, &outside);
    }
    if (has_moved && set_member_address(member) != 0 && !error)
        error = errno;
    return error;
}

void resume_machine(int settings_fd, const char *seed)
{
    size_t bytes = (size_t)lseek(settings_fd, 0, SEEK_END);
    char *text = settings_fd < 0 ? NULL : calloc(1, bytes + 1);
    int error = !text || pread(settings_fd, text, bytes, 0) < 0 ? ENOMEM : reseed(seed);
    thaw_disk();
    forget_streams();
    error = error ? error : apply_settings(text, text + bytes);
    if (text)
        explicit_bzero(text, bytes);
    free(text);
    /* After an error, no program may run: it could get the random numbers of another machine. */
    is_held = false;
    error = error ? error : freeze_programs(false);
    report_status(true);
    send_frame(FRAME_RESUMED, 0, &(char){(char)error}, 1);
}
