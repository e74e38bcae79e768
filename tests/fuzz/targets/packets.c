/* The relay that connects a sandbox to other machines (prism_agent/network/relay).
 *
 * An input is a list of steps: packets of the sandbox, and what the sockets of the node do then. No packet
 * leaves this process: each socket is one end of a pair, and the functions that know the node's network are
 * here. Every packet that the sandbox gets must have valid lengths and checksums.
 */
#include "../../../prism_agent/network/relay/flows.c"
#include "../../../prism_agent/network/relay/relay.c"
#include "../../../prism_agent/network/relay/table.c"

#include <sys/syscall.h>

#include "../input.h"

enum { SOCKETS_MAX = 1024, FLOWS_OPEN = 12, IP_TCP = 6, IP_UDP = 17, IP_ICMP = 1, IP_ICMP6 = 58 };

/* The other ends of the device, of the sockets to destinations by their descriptor, and of programs. */
static int sandbox, others[SOCKETS_MAX], ping;
/* The last peer to which the relay has connected a program: the program's kernel sees this address. */
static struct {
    bool waits, is_ipv6;
    struct address address;
    uint16_t port;
} peer;
static struct address answers_from;
static bool is_refused;

static int open_pair(int kind)
{
    int ends[2];
    if (socketpair(AF_UNIX, kind | SOCK_NONBLOCK, 0, ends) != 0 || ends[0] >= SOCKETS_MAX)
        abort();
    if (others[ends[0]] > 0) /* The relay has closed an earlier socket with this number. */
        close(others[ends[0]]);
    others[ends[0]] = ends[1];
    return ends[0];
}

/* ── The node's network: instead of the connector, and of functions as programs.py replaces them ── */

int open_routes(const char *rules_path) { return rules_path == NULL; }
void read_port_range(unsigned reserve) { (void)reserve; }
void run_connector(const struct connector *connector) { (void)connector; }

enum route ask_connector(int channel, const struct request *request, const void *echo, size_t echo_bytes, int *outer)
{
    (void)channel, (void)echo;
    if (echo_bytes > PACKET_BYTES_MAX)
        abort();
    *outer = -1;
    if (request->destination.bytes[0] == 99)
        return ROUTE_TO_NODE;
    if (is_refused || request->protocol == IP_ICMP6)
        return ROUTE_NONE;
    if (request->protocol != IP_ICMP)
        *outer = open_pair(request->protocol == IP_TCP ? SOCK_STREAM : SOCK_DGRAM);
    return ROUTE_OPEN;
}

/* Pings use the first socket; there is none for IPv6. */
int fuzz_socket(int family, int kind, int protocol)
{
    (void)kind, (void)protocol;
    return family == AF_INET ? ping : -1;
}

int fuzz_getsockopt(int socket, int level, int name, void *value, socklen_t *length)
{
    (void)socket, (void)level, (void)name, (void)length;
    *(int *)value = is_refused ? ECONNREFUSED : 0;
    return 0;
}

int fuzz_accept4(int listener, struct sockaddr *name, socklen_t *length, int flags)
{
    (void)listener, (void)length, (void)flags;
    errno = EAGAIN;
    if (!peer.waits)
        return -1;
    peer.waits = false;
    if (peer.is_ipv6) {
        *(struct sockaddr_in6 *)name = (struct sockaddr_in6){.sin6_family = AF_INET6, .sin6_port = peer.port};
        memcpy(&((struct sockaddr_in6 *)name)->sin6_addr, peer.address.bytes, 16);
    } else {
        *(struct sockaddr_in *)name = (struct sockaddr_in){.sin_family = AF_INET, .sin_port = peer.port};
        memcpy(&((struct sockaddr_in *)name)->sin_addr, peer.address.bytes, 4);
    }
    return open_pair(SOCK_STREAM);
}

ssize_t fuzz_recv(int socket, void *data, size_t size, int flags)
{
    errno = ECONNREFUSED;
    return is_refused ? -1 : syscall(SYS_recvfrom, socket, data, size, flags, NULL, NULL);
}

ssize_t fuzz_send(int socket, const void *data, size_t size, int flags)
{
    errno = ECONNREFUSED;
    return is_refused ? -1 : syscall(SYS_sendto, socket, data, size, flags, NULL, 0);
}

ssize_t fuzz_recvfrom(int socket, void *data, size_t size, int flags, struct sockaddr *name, socklen_t *length)
{
    (void)length;
    memcpy(&((struct sockaddr_in *)name)->sin_addr, answers_from.bytes, 4);
    return recv(socket, data, size, flags);
}

/* The mark of pings must not be different in each run. */
ssize_t fuzz_getrandom(void *data, size_t size, unsigned flags)
{
    (void)flags;
    memset(data, 0, size);
    return (ssize_t)size;
}

/* ── What the sandbox gets ── */

static uint32_t add(const uint8_t *data, size_t size, uint32_t total)
{
    for (size_t i = 0; i < size; i++)
        total += i % 2 ? data[i] : (uint32_t)data[i] << 8;
    return (total & 0xffff) + (total >> 16);
}

static void check_packet(const uint8_t *data, size_t size)
{
    bool is_ipv6 = data[0] >> 4 == 6;
    size_t header = is_ipv6 ? 40 : (data[0] & 15) * 4u, rest = size - header;
    size_t length = is_ipv6 ? 40 + (data[4] << 8 | data[5]) : data[2] << 8 | data[3];
    uint8_t protocol = data[is_ipv6 ? 6 : 9];
    if (length != size || size < header + 8)
        abort();
    if (!is_ipv6 && add(data, header, 0) != 0xffff)
        abort();
    uint32_t total = protocol == IP_ICMP ? 0 : add(data + (is_ipv6 ? 8 : 12), is_ipv6 ? 32 : 8, protocol + rest);
    total = add(data + header, rest, total);
    if ((total & 0xffff) + (total >> 16) != 0xffff)
        abort();
}

/* Read what the relay has sent, and remember the peer of a connection that it begins. */
static void read_packets(void)
{
    static uint8_t data[PACKET_BYTES_MAX];
    ssize_t size;
    while ((size = recv(sandbox, data, sizeof data, 0)) > 0) {
        check_packet(data, (size_t)size);
        bool is_ipv6 = data[0] >> 4 == 6;
        const uint8_t *ports = data + (is_ipv6 ? 40 : (data[0] & 15) * 4);
        if (ports[2] != 0 || ports[3] != 1)
            continue;
        peer.waits = true;
        peer.is_ipv6 = is_ipv6;
        peer.address = (struct address){0};
        memcpy(peer.address.bytes, data + (is_ipv6 ? 8 : 12), is_ipv6 ? 16 : 4);
        memcpy(&peer.port, ports, 2);
    }
}

/* ── Steps ── */

static void send_from_sandbox(struct input *input, uint8_t step)
{
    static _Alignas(8) uint8_t buffer[HEADERS_BYTES_MAX + 1024];
    static const uint8_t protocols[] = {IP_TCP, IP_UDP, IP_ICMP, IP_TCP};
    struct address destination = {0};
    size_t size;
    const uint8_t *data = take_piece(input, &size);
    if (step & 8) { /* Anything, also as a report of the firewall. */
        uint8_t *report = memcpy(malloc(size + 1), data, size);
        count_refusal(report, size);
        free(report);
        send(sandbox, data, size, 0);
        return;
    }
    bool is_ipv6 = step & 16;
    uint8_t protocol = protocols[step >> 5 & 3];
    protocol = protocol == IP_ICMP && is_ipv6 ? IP_ICMP6 : protocol;
    size = size < 1000 ? size : 1000;
    memset(buffer, 0, sizeof buffer);
    memcpy(buffer + HEADERS_BYTES_MAX, data, size);
    size = size > 20 ? size : 20;
    destination.bytes[0] = step & 128 ? 99 : 10;
    if ((step & 7) == 2) { /* The kernel of the sandbox answers a peer. */
        is_ipv6 = peer.is_ipv6;
        protocol = IP_TCP;
        destination = peer.address;
        memcpy(buffer + HEADERS_BYTES_MAX, (uint8_t[]){0, 1}, 2);
        memcpy(buffer + HEADERS_BYTES_MAX + 2, &peer.port, 2);
    }
    if (protocol == IP_UDP)
        memcpy(buffer + HEADERS_BYTES_MAX + 4, (uint8_t[]){size >> 8, size}, 2);
    const uint8_t *packet = finish_packet(buffer + HEADERS_BYTES_MAX, &size, is_ipv6, protocol, &OWN_ADDRESSES[is_ipv6], &destination);
    send(sandbox, packet, size, 0);
}

/* Send data to a socket of the relay, or close its other end. */
static void send_to_flow(struct flow *flow, struct input *input, uint8_t step)
{
    size_t size;
    const uint8_t *data = take_piece(input, &size);
    int from = step & 64 && flow->inner >= 0 ? flow->inner : flow->outer;
    if (from < 0)
        return;
    if (step & 128)
        shutdown(others[from], SHUT_RDWR);
    else
        send(others[from], data, size, MSG_NOSIGNAL);
}

static void take_step(struct input *input)
{
    static const enum state states[] = {CONNECTING, ACCEPTING, OPEN, DATAGRAMS};
    uint8_t step = take_byte(input);
    struct flow *flow = oldest_flow(states[step >> 3 & 3]);
    switch (step & 7) {
    case 0:
    case 1:
    case 2:
    case 3:
        send_from_sandbox(input, step);
        is_refused = (step & 7) == 3;
        read_device();
        break;
    case 4:
        accept_programs(0);
        break;
    case 5:
        is_refused = step & 32;
        if (flow != NULL)
            handle_event((uint64_t)FLOW << 48 | (uint64_t)flow->generation << 32 | flow_number(flow), EPOLLOUT);
        break;
    case 6:
        if (flow != NULL)
            send_to_flow(flow, input, step);
        break;
    default: {
        size_t size;
        const uint8_t *data = take_piece(input, &size);
        answers_from.bytes[0] = 10;
        send(others[ping], data, size, 0);
        receive_pings(ping);
    }
    }
    is_refused = false;
    read_packets();
}

static void reset(void)
{
    for (unsigned number = 0; number < fresh; number++)
        if (flows[number].state != FREE)
            close_flow(&flows[number], false);
    memset(flows, 0, fresh * sizeof *flows);
    memset(buckets, 0, sizeof buckets);
    memset(lists, 0, sizeof lists);
    fresh = open_count = datagram_count = 0;
    used[0] = used[1] = 0;
    memset(&peer, 0, sizeof peer);
    for (int i = 0; i < SOCKETS_MAX; i++)
        if (others[i] > 0 && i != device && i != ping) {
            close(others[i]);
            others[i] = 0;
        }
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct input input = {data, data + size};
    if (device == 0) {
        epoll_fd = epoll_create1(0);
        table = calloc(1, sizeof *table);
        device = open_pair(SOCK_SEQPACKET);
        sandbox = others[device];
        ping = open_pair(SOCK_DGRAM);
        open_pings();
        limit_flows(FLOWS_OPEN);
    }
    while (input.next < input.end)
        take_step(&input);
    reset();
    return 0;
}
