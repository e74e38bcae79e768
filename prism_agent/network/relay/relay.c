/* Connects a sandbox to other machines, without any change to the node's own network.
 *
 * The sandbox's packets come from a TUN device in its network namespace. This process passes their
 * contents on through ordinary sockets of the node, as a program of the node would. After its start it
 * has only the rights on its input. The agent decides what the sandbox may reach, by firewall rules in its
 * namespace. The relay gets its sockets from its parent, the connector (connector.h), which checks these rules
 * again. The connector also refuses the node's own addresses, because no rule in that namespace knows them.
 *
 * usage: prism-relay LOCK TABLE RULES RESERVE DEVICE REFUSALS LISTENER CHECK [LISTENER CHECK]
 *
 * LOCK is a file on which both processes hold a lock while they run, and which has the operator's
 * proxies. In the file TABLE, the relay counts connections. RULES has the addresses of the node that
 * the sandbox may reach. RESERVE is the number of the project's reserved port range. The other
 * arguments are file descriptors, the optional ones for IPv6; on REFUSALS, the firewall reports the
 * packets that it has refused. Both processes run in the background. When they are ready, they have
 * printed only "ready", and closed their output.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <linux/capability.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <netinet/in.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "connector.h"
#include "datagrams.h"
#include "device.h"
#include "events.h"
#include "outbound.h"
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

/* The positions of the arguments. */
enum { LOCK_AT = 1, TABLE_AT, RULES_AT, RESERVE_AT, DEVICE_AT, REFUSALS_AT, SOCKETS_AT };

/* For each process: the index of its filter, and the byte that it locks. See ../relay_process.py. */
enum role { RELAY, CONNECTOR, ROLES };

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

/* The standard input. */
static struct {
    /* The user of both processes is this plus the connector's process id; 0 means nobody. */
    uint32_t first_user;
    uint16_t lengths[ROLES];
    /* The filters, one after the other. */
    struct sock_filter code[BPF_MAXINSNS];
} rights;

/* Does what `confine` of prism_daemon_base/confinement does for helpers in Python. */
static int restrict_process(enum role role, pid_t connector_pid)
{
    struct sock_fprog program = {rights.lengths[role], rights.code + (role == RELAY ? 0 : rights.lengths[RELAY])};
    uid_t user = rights.first_user == 0 ? NOBODY : rights.first_user + (uid_t)connector_pid;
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
    /* A relay could give up its lock, to hide from the agent. It still ends with its connector. */
    if (role == RELAY && (prctl(PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0) != 0 || getppid() != connector_pid))
        return -1;
    return prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program, 0, 0);
}

static int finish_start(enum role role, pid_t connector_pid)
{
    int null = open("/dev/null", O_RDWR | O_CLOEXEC);
    if (null < 0 || restrict_process(role, connector_pid) != 0)
        return -1;
    if (role == RELAY && write(STDOUT_FILENO, "ready\n", 6) != 6)
        return -1;
    return dup2(null, STDOUT_FILENO) < 0 || dup2(null, STDERR_FILENO) < 0 ? -1 : 0;
}

/* Returns the locked file, or -1. The relay must not be able to change the proxies in it. */
static int take_lock(const char *path, enum role role)
{
    struct flock lock = {.l_type = role == RELAY ? F_RDLCK : F_WRLCK, .l_start = role, .l_len = 1};
    int file = open(path, (role == RELAY ? O_RDONLY : O_RDWR) | O_CREAT | O_CLOEXEC, 0600);
    return file < 0 || fcntl(file, F_SETLK, &lock) != 0 ? -1 : file;
}

static int connector_main(int argc, char **argv, int channel)
{
    struct connector connector = {
        .channel = channel,
        .proxies = take_lock(argv[LOCK_AT], CONNECTOR),
        .checks = {-1, -1},
        .pings = {pings[0], pings[1]},
    };
    if (connector.proxies < 0 || ftruncate(connector.proxies, 2 * sizeof(struct proxy)) != 0)
        return fail("lock");
    close(epoll_fd);
    close(atoi(argv[DEVICE_AT]));
    close(atoi(argv[REFUSALS_AT]));
    for (int i = SOCKETS_AT; i < argc; i += 2) {
        close(atoi(argv[i]));
        connector.checks[(i - SOCKETS_AT) / 2] = atoi(argv[i + 1]);
    }
    if (open_routes(argv[RULES_AT]) != 0)
        return fail("routes");
    read_port_range((unsigned)atoi(argv[RESERVE_AT]));
    if (prctl(PR_SET_NAME, "prism-connector", 0, 0, 0) != 0 || finish_start(CONNECTOR, getpid()) != 0)
        return fail("restrict");
    run_connector(&connector);
    return 0;
}

static int relay_main(int argc, char **argv, pid_t connector_pid)
{
    device = atoi(argv[DEVICE_AT]);
    if (take_lock(argv[LOCK_AT], RELAY) < 0)
        return fail("lock");
    if (watch(DEVICE, device, EPOLLIN, NULL) != 0)
        return fail("device");
    if (open_table(argv[TABLE_AT]) != 0 || watch(REFUSALS, atoi(argv[REFUSALS_AT]), EPOLLIN, NULL) != 0)
        return fail("table");
    for (int i = SOCKETS_AT; i < argc; i += 2)
        if (watch(LISTENER, atoi(argv[i]), EPOLLIN, NULL) != 0 || close(atoi(argv[i + 1])) != 0)
            return fail("listen");
    if (finish_start(RELAY, connector_pid) != 0)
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

int main(int argc, char **argv)
{
    if ((argc != SOCKETS_AT + 2 && argc != SOCKETS_AT + 4) || fread(&rights, 1, sizeof rights, stdin) == 0)
        return 2;
    pid_t child = fork();
    if (child != 0)
        return child < 0 ? fail("fork") : 0;
    int ends[ROLES];
    epoll_fd = epoll_create1(EPOLL_CLOEXEC);
    if (epoll_fd < 0 || socketpair(AF_UNIX, SOCK_SEQPACKET, 0, ends) != 0)
        return fail("start");
    if (open_pings() != 0)
        return fail("ICMP");
    pid_t connector_pid = getpid();
    child = fork();
    if (child < 0)
        return fail("fork");
    if (child > 0) {
        close(ends[RELAY]);
        return connector_main(argc, argv, ends[CONNECTOR]);
    }
    close(ends[CONNECTOR]);
    connector_channel = ends[RELAY];
    return relay_main(argc, argv, connector_pid);
}
