/* Connects a sandbox to other machines, without any change to the node's own network.
 *
 * The sandbox's packets come from a TUN device in its network namespace. This process passes their
 * contents on through ordinary sockets of the node, as a program of the node would. After its start it
 * has only the rights on its input. The agent decides what the sandbox may reach, by firewall rules in its
 * namespace. Here only the node's own addresses are refused, because no rule in that namespace knows
 * them.
 *
 * usage: prism-relay LOCK TABLE RESERVE DEVICE REFUSALS LISTENER...
 *
 * LOCK is a file on which the process holds a lock while it runs, and in which it finds the
 * operator's proxies. In the file TABLE, it counts
 * connections, and finds the addresses of the node that the sandbox may reach. RESERVE is the
 * number of the project's reserved port range. The other arguments are file descriptors; on
 * REFUSALS, the firewall reports the packets that it has refused. The relay runs in the background.
 * When it is ready, it prints "ready" and closes its output.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <linux/capability.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "datagrams.h"
#include "device.h"
#include "events.h"
#include "routes.h"
#include "tcp.h"

enum {
    EVENTS_MAX = 128,
    /* Number of packets to read from the device before sockets get their turn. */
    PACKETS_MAX = 64,
    UDP_IDLE_MS = 60 * 1000,
    ACCEPT_MS = 10 * 1000,
    CHECK_INTERVAL_MS = 5 * 1000,
    OWN_FILES_MAX = 64,
    /* A TCP connection needs two descriptors. */
    FILES_MAX = 2 * OPEN_FLOWS_MAX + OWN_FILES_MAX,
    NOBODY = 65534,
};

static void read_device(void)
{
    static _Alignas(8) uint8_t data[PACKET_BYTES_MAX];
    for (int i = 0; i < PACKETS_MAX; i++) {
        ssize_t length = read(device, data, sizeof data);
        if (length < 0 && errno != EAGAIN && errno != EINTR)
            exit(0); /* The sandbox's network was removed. */
        if (length < 0)
            return;
        struct packet packet;
        if (!read_packet(data, (size_t)length, &packet) ||
            memcmp(&packet.source, &OWN_ADDRESSES[packet.is_ipv6], sizeof packet.source) != 0)
            continue;
        if (packet.protocol == IPPROTO_TCP)
            handle_tcp(&packet);
        else
            handle_datagram(&packet);
    }
}

static void handle_event(uint64_t data, uint32_t kinds)
{
    struct flow *flow;
    switch ((enum source)(data >> 48)) {
    case DEVICE:
        read_device();
        break;
    case LISTENER:
        accept_programs((int)(uint32_t)data);
        break;
    case REFUSALS:
        receive_refusals((int)(uint32_t)data);
        break;
    case PINGS:
        receive_pings((int)(uint32_t)data);
        break;
    case FLOW:
        flow = numbered_flow((uint32_t)data, (uint16_t)(data >> 32));
        if (flow != NULL && flow->protocol == IPPROTO_TCP)
            handle_tcp_event(flow, kinds);
        else if (flow != NULL)
            receive_datagrams(flow);
    }
}

static void close_idle_flows(void)
{
    struct flow *flow;
    int64_t now = now_ms();
    while ((flow = oldest_flow(DATAGRAMS)) != NULL && flow->used_ms + UDP_IDLE_MS < now)
        close_flow(flow, false);
    while ((flow = oldest_flow(ACCEPTING)) != NULL && flow->used_ms + ACCEPT_MS < now)
        close_flow(flow, true);
}

static int fail(const char *what)
{
    fprintf(stderr, "%s: %s\n", what, strerror(errno));
    return 1;
}

/* The standard input. The filter ends with it. */
struct rights {
    /* The user is this plus the process id; 0 means nobody. */
    uint32_t first_user;
    struct sock_filter filter[BPF_MAXINSNS];
};

/* Does what `confine` of prism_daemon_base/confinement does for helpers in Python. */
static int restrict_process(void)
{
    static struct rights rights;
    size_t size = fread(&rights, 1, sizeof rights, stdin);
    if (size <= sizeof rights.first_user)
        return -1;
    struct sock_fprog program = {(unsigned short)((size - sizeof rights.first_user) / sizeof *rights.filter), rights.filter};
    uid_t user = rights.first_user == 0 ? NOBODY : rights.first_user + (uid_t)getpid();
    struct rlimit files, none = {0, 0};
    if (getrlimit(RLIMIT_NOFILE, &files) != 0)
        return -1;
    files.rlim_cur = files.rlim_max < FILES_MAX ? files.rlim_max : FILES_MAX;
    if (files.rlim_cur <= OWN_FILES_MAX)
        return -1;
    limit_flows((unsigned)(files.rlim_cur - OWN_FILES_MAX) / 2);
    if (setrlimit(RLIMIT_NOFILE, &files) != 0 || setrlimit(RLIMIT_NPROC, &none) != 0 ||
        setrlimit(RLIMIT_FSIZE, &none) != 0 || prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0)
        return -1;
    if (setgroups(0, NULL) != 0 || setresgid(NOBODY, NOBODY, NOBODY) != 0 ||
        setresuid(user, user, user) != 0)
        return -1;
    /* With some settings of the agent, a change of the user keeps capabilities. */
    struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3, 0};
    struct __user_cap_data_struct no_capabilities[_LINUX_CAPABILITY_U32S_3] = {{0}};
    if (syscall(SYS_capset, &header, no_capabilities) != 0)
        return -1;
    /* Other processes of this user must not be able to trace this one. */
    if (prctl(PR_SET_DUMPABLE, 0, 0, 0, 0) != 0)
        return -1;
    return prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program, 0, 0);
}

int main(int argc, char **argv)
{
    if (argc < 7)
        return 2;
    pid_t child = fork();
    if (child != 0)
        return child < 0 ? fail("fork") : 0;
    device = atoi(argv[4]);
    struct flock lock = {.l_type = F_WRLCK, .l_whence = SEEK_SET};
    int file = open(argv[1], O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    if (file < 0 || fcntl(file, F_SETLK, &lock) != 0 || open_proxies(file) != 0)
        return fail("lock");
    epoll_fd = epoll_create1(EPOLL_CLOEXEC);
    if (epoll_fd < 0 || watch(DEVICE, device, EPOLLIN, NULL) != 0 || open_routes() != 0)
        return fail("start");
    if (open_table(argv[2]) != 0 || watch(REFUSALS, atoi(argv[5]), EPOLLIN, NULL) != 0)
        return fail("table");
    for (int i = 6; i < argc; i++)
        if (watch(LISTENER, atoi(argv[i]), EPOLLIN, NULL) != 0)
            return fail("listen");
    if (open_pings() != 0)
        return fail("ICMP");
    read_port_range((unsigned)atoi(argv[3]));
    int null = open("/dev/null", O_RDWR | O_CLOEXEC);
    if (null < 0 || restrict_process() != 0 || write(STDOUT_FILENO, "ready\n", 6) != 6 ||
        dup2(null, STDOUT_FILENO) < 0 || dup2(null, STDERR_FILENO) < 0)
        return fail("restrict");
    for (;;) {
        struct epoll_event found[EVENTS_MAX];
        bool waits = oldest_flow(DATAGRAMS) != NULL || oldest_flow(ACCEPTING) != NULL;
        int count = epoll_wait(epoll_fd, found, EVENTS_MAX, waits ? CHECK_INTERVAL_MS : -1);
        for (int i = 0; i < count; i++)
            handle_event(found[i].data.u64, found[i].events);
        close_idle_flows();
    }
}
