#define _GNU_SOURCE
#include "wait.h"

#include <errno.h>
#include <fcntl.h>
#include <net/if.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/socket.h>
#include <unistd.h>

#include "create.h"
#include "jail.h"
#include "launch.h"
#include "user_namespace.h"

#define SOCKET_FD 3
#define USERS_FD 900
#define PACKET_BYTES_MAX (128 * 1024)
#define ARGUMENTS_MAX 2048

static char packet[PACKET_BYTES_MAX + 1];
static char *arguments[ARGUMENTS_MAX + 1];

/* Create a network namespace that has only a loopback device. The sandbox's ids begin at `first_id`.
 * Returns 0 or -1. */
static int make_network(uid_t first_id)
{
    char groups[32];
    struct ifreq loopback = {.ifr_name = "lo", .ifr_flags = IFF_UP};
    if (unshare(CLONE_NEWNET) != 0)
        return -1;
    int control = socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    if (control < 0)
        return -1;
    int result = ioctl(control, SIOCSIFFLAGS, &loopback);
    close(control);
    /* The network namespace belongs to the host's user namespace, so the sandbox's root has no
     * capability over it. As in Docker, everybody may use ports below 1024, and ping. */
    if (result != 0 || write_value("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0") != 0)
        return -1;
    snprintf(groups, sizeof groups, "%u %u", first_id, first_id + IDS_PER_SANDBOX - 1);
    return write_value("/proc/sys/net/ipv4/ping_group_range", groups);
}

/* Create the namespaces that do not depend on a sandbox's settings. Returns the user namespace, or
 * -1. */
static int make_namespaces(uid_t first_id)
{
    /* Unmounting on the host still works, because it propagates to this copy of the mounts. */
    if (unshare(CLONE_NEWNS) != 0 || mount(NULL, "/", NULL, MS_REC | MS_SLAVE, NULL) != 0 ||
        make_network(first_id) != 0)
        return -1;
    return make_user_namespace(first_id);
}

/* Move a descriptor to the lowest free number that is at least `minimum`. */
static int move_descriptor(int fd, int minimum)
{
    int moved = fcntl(fd, F_DUPFD_CLOEXEC, minimum);
    close(fd);
    return moved;
}

/* Receive the packet. Returns its length; 0: the agent closed the socket; -1: the packet is not
 * valid. */
static ssize_t receive_packet(int *fd_count)
{
    union {
        char bytes[CMSG_SPACE(LAUNCH_FDS_MAX * sizeof(int))];
        struct cmsghdr align;
    } control;
    struct iovec vector = {packet, PACKET_BYTES_MAX};
    struct msghdr header = {.msg_iov = &vector, .msg_iovlen = 1, .msg_control = &control,
                            .msg_controllen = sizeof control.bytes};
    ssize_t length = recvmsg(SOCKET_FD, &header, 0);
    struct cmsghdr *part = CMSG_FIRSTHDR(&header);
    if (length <= 0)
        return length;
    errno = EBADMSG;
    if (header.msg_flags & (MSG_TRUNC | MSG_CTRUNC) || packet[length - 1] != 0 || !part ||
        part->cmsg_level != SOL_SOCKET || part->cmsg_type != SCM_RIGHTS)
        return -1;
    *fd_count = (int)((part->cmsg_len - CMSG_LEN(0)) / sizeof(int));
    for (int i = 0; i < *fd_count; i++)
        if (((int *)CMSG_DATA(part))[i] != LAUNCH_FIRST_FD + i)
            return -1;
    return length;
}

int wait_to_launch(int argc, char **argv)
{
    int fd_count = 0, count = 0;
    if (argc != 4)
        return 2;
    int socket = atoi(argv[2]), users = -1, error = 0;
    uid_t first_id = (uid_t)strtoul(argv[3], NULL, 10);
    /* Close all other descriptors that this process has inherited. */
    if ((socket != SOCKET_FD && dup2(socket, SOCKET_FD) < 0) || close_range(LAUNCH_FIRST_FD, ~0u, 0) != 0)
        return launch_failed("close inherited descriptors");
    /* The packet's descriptors need the numbers from LAUNCH_FIRST_FD on. */
    if ((users = make_namespaces(first_id)) < 0 || (users = move_descriptor(users, USERS_FD)) < 0)
        /* Report the error later, when the packet has delivered the descriptor of the log. */
        error = errno;
    ssize_t length = receive_packet(&fd_count);
    if (length == 0)
        return 0;
    if (length < 0 || dup2(LAUNCH_FIRST_FD, STDOUT_FILENO) < 0 || dup2(LAUNCH_FIRST_FD, STDERR_FILENO) < 0)
        return launch_failed("receive the arguments");
    close(LAUNCH_FIRST_FD);
    close(SOCKET_FD);
    errno = error;
    if (error)
        return launch_failed("create namespaces");
    for (char *next = packet; next < packet + length; next += strlen(next) + 1) {
        if (count == ARGUMENTS_MAX) {
            errno = E2BIG;
            return launch_failed("read the arguments");
        }
        arguments[count++] = next;
    }
    if (strcmp(arguments[0], "jail") == 0)
        return create_jail(users, first_id, count - 1, arguments + 1);
    return create_sandbox(users, first_id, count, arguments);
}
