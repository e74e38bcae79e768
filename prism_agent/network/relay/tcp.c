/* TCP connections.
 *
 * The sandbox's kernel connects the program in the sandbox to this process: the relay rewrites the
 * program's packets, so that they lead to its own listening socket. It does so only after the
 * destination has accepted, so the program sees the true result of its connection attempt. Then the
 * relay copies data between two ordinary sockets.
 */
#define _GNU_SOURCE
#include "tcp.h"

#include <arpa/inet.h>
#include <errno.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "device.h"
#include "events.h"
#include "outbound.h"

enum {
    /* Port of the relay's listening sockets in the sandbox. */
    LISTENER_PORT = 1,
    /* Source port of the first flow. The listening socket sees each flow as a separate peer. */
    FIRST_PORT = 10000,
    FIRST_PACKET_BYTES_MAX = 256,
    COPY_BYTES = 256 * 1024,
    /* Number of buffers to copy for one connection before other connections get their turn. */
    COPIES_MAX = 8,
    ACCEPTS_MAX = 64,
    /* Idle time after which the kernel checks that the destination or the program still exists. */
    KEEPALIVE_S = 300,
};

/* Prefixes of the peers' addresses: 198.19.0.0/16 and fd50:7269:736d:1::/64. The last two bytes are
   the generation of the flow, so that no connection continues an earlier one. */
static const struct address PEERS[2] = {
    {{198, 19}},
    {{0xfd, 0x50, 0x72, 0x69, 0x73, 0x6d, 0, 1}},
};

static struct address peer_address(const struct flow *flow)
{
    struct address peer = PEERS[flow->is_ipv6];
    uint16_t generation = htons(flow->generation);
    memcpy(peer.bytes + (flow->is_ipv6 ? 14 : 2), &generation, 2);
    return peer;
}

static uint16_t peer_port(const struct flow *flow)
{
    return htons((uint16_t)(FIRST_PORT + flow_number(flow)));
}

static struct flow *flow_of_peer(const struct address *address, uint16_t port, bool is_ipv6)
{
    uint16_t generation;
    memcpy(&generation, address->bytes + (is_ipv6 ? 14 : 2), 2);
    struct flow *flow = numbered_flow((unsigned)(ntohs(port) - FIRST_PORT), ntohs(generation));
    if (flow == NULL || flow->protocol != IPPROTO_TCP || flow->is_ipv6 != is_ipv6)
        return NULL;
    struct address expected = peer_address(flow);
    return memcmp(&expected, address, sizeof expected) == 0 ? flow : NULL;
}

/* Passes a packet of the program on to the listening socket, as if it came from the flow's peer. */
static void send_to_listener(const struct flow *flow, struct packet *packet)
{
    struct address peer = peer_address(flow);
    readdress(packet, &peer, peer_port(flow), &packet->source, htons(LISTENER_PORT));
    send_packet(packet->data, packet->length);
}

static void reset_program(const struct packet *packet)
{
    _Alignas(8) uint8_t buffer[HEADERS_BYTES_MAX + sizeof(struct tcphdr)];
    size_t length;
    const uint8_t *reset = make_reset(packet, buffer, &length);
    send_packet(reset, length);
}

static void set_options(int socket)
{
    int on = 1, idle_s = KEEPALIVE_S;
    setsockopt(socket, SOL_SOCKET, SO_KEEPALIVE, &on, sizeof on);
    setsockopt(socket, IPPROTO_TCP, TCP_KEEPIDLE, &idle_s, sizeof idle_s);
    setsockopt(socket, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
}

static void start_connection(struct packet *packet)
{
    if (packet->length > FIRST_PACKET_BYTES_MAX)
        return;
    struct flow *flow = begin_flow(packet, CONNECTING);
    if (flow == NULL) {
        reset_program(packet);
        return;
    }
    flow->first = malloc(packet->length);
    if (flow->first == NULL) {
        fail_flow(flow);
        reset_program(packet);
        return;
    }
    memcpy(flow->first, packet->data, packet->length);
    flow->first_length = packet->length;
    set_options(flow->outer);
    if (watch(FLOW, flow->outer, EPOLLIN | EPOLLOUT | EPOLLRDHUP | EPOLLET, flow) != 0) {
        fail_flow(flow);
        reset_program(packet);
    }
}

void handle_tcp(struct packet *packet)
{
    if (packet->source_port == htons(LISTENER_PORT)) {
        const struct flow *flow =
            flow_of_peer(&packet->destination, packet->destination_port, packet->is_ipv6);
        if (flow != NULL) {
            readdress(packet, &flow->destination, flow->destination_port, &packet->source,
                      flow->source_port);
            send_packet(packet->data, packet->length);
            return;
        }
    }
    uint8_t flags = packet->transport[13];
    bool is_first = (flags & (TCP_SYN | TCP_ACK | TCP_RST)) == TCP_SYN;
    struct flow *flow = find_flow(packet);
    /* If a port is used again, a program must not inherit a connection to the operator's proxy, and
     * the agent must not send the proxy's password on a program's connection. */
    if (flow != NULL && is_first && flow->is_tunnel != packet->is_tunnel)
        flow = NULL;
    if (flow != NULL && flow->state == CONNECTING)
        return; /* The program has retransmitted its SYN, because it has no response yet. */
    if (flow != NULL && !(is_first && flow->state == ENDED))
        send_to_listener(flow, packet);
    else if (is_first)
        start_connection(packet);
    else if (!(flags & TCP_RST))
        reset_program(packet);
}

enum progress { WAITS, GOES_ON, FAILED };

/* Copies data from one socket to the other. Data that the receiver does not accept stays in the
 * sender's socket. So the relay needs no memory for it, and a slow receiver slows the sender
 * (back-pressure). If the sender has failed, its end of file is not forwarded: the receiver would take
 * the data for complete. */
static enum progress copy(int from, int to, bool has_failed, bool *ended, uint64_t *copied_bytes)
{
    static uint8_t buffer[COPY_BYTES];
    for (int i = 0; i < COPIES_MAX; i++) {
        if (*ended)
            return WAITS;
        ssize_t found = recv(from, buffer, sizeof buffer, MSG_PEEK);
        if (found < 0)
            return errno == EAGAIN || errno == EINTR ? WAITS : FAILED;
        if (found == 0) {
            *ended = true;
            return !has_failed && shutdown(to, SHUT_WR) == 0 ? WAITS : FAILED;
        }
        ssize_t taken = send(to, buffer, (size_t)found, MSG_NOSIGNAL);
        if (taken < 0)
            return errno == EAGAIN || errno == EINTR ? WAITS : FAILED;
        *copied_bytes += (uint64_t)taken;
        if (recv(from, NULL, (size_t)taken, MSG_TRUNC) != taken)
            return FAILED;
    }
    return GOES_ON;
}

static void copy_both_ways(struct flow *flow)
{
    enum progress out = copy(flow->inner, flow->outer, false, &flow->ended[1], &flow->counts->sent_bytes);
    /* Also after a failure: a server that refuses an upload responds, and then resets the connection. */
    enum progress in =
        copy(flow->outer, flow->inner, out == FAILED, &flow->ended[0], &flow->counts->received_bytes);
    if (out == FAILED || in == FAILED) {
        close_flow(flow, true);
        return;
    }
    /* After the program's end of file, only a write shows that its socket is gone. The destination
     * may never close the connection. */
    if (flow->ended[1] && (flow->ended[0] || send(flow->inner, "", 0, MSG_NOSIGNAL) < 0)) {
        close_flow(flow, false);
        return;
    }
    /* Events are edge-triggered. So re-arm a socket that still has data. */
    if (out == GOES_ON)
        watch(FLOW, flow->inner, EPOLLIN | EPOLLOUT | EPOLLRDHUP | EPOLLET, flow);
    if (in == GOES_ON)
        watch(FLOW, flow->outer, EPOLLIN | EPOLLOUT | EPOLLRDHUP | EPOLLET, flow);
}

void accept_programs(int listener)
{
    for (int i = 0; i < ACCEPTS_MAX; i++) {
        struct sockaddr_storage name;
        socklen_t length = sizeof name;
        int program =
            accept4(listener, (struct sockaddr *)&name, &length, SOCK_NONBLOCK | SOCK_CLOEXEC);
        if (program < 0)
            return;
        bool is_ipv6 = name.ss_family == AF_INET6;
        struct address address = {0};
        uint16_t port;
        if (is_ipv6) {
            memcpy(address.bytes, &((struct sockaddr_in6 *)&name)->sin6_addr, 16);
            port = ((struct sockaddr_in6 *)&name)->sin6_port;
        } else {
            memcpy(address.bytes, &((struct sockaddr_in *)&name)->sin_addr, 4);
            port = ((struct sockaddr_in *)&name)->sin_port;
        }
        struct flow *flow = flow_of_peer(&address, port, is_ipv6);
        if (flow == NULL || flow->state != ACCEPTING) {
            close(program); /* A program in the sandbox has connected to this port itself. */
            continue;
        }
        set_options(program);
        flow->inner = program;
        set_state(flow, OPEN);
        if (watch(FLOW, program, EPOLLIN | EPOLLOUT | EPOLLRDHUP | EPOLLET, flow) != 0)
            close_flow(flow, true);
        else
            copy_both_ways(flow);
    }
}

static void finish_connect(struct flow *flow)
{
    int error = 0;
    socklen_t length = sizeof error;
    getsockopt(flow->outer, SOL_SOCKET, SO_ERROR, &error, &length);
    uint8_t *first = flow->first;
    struct packet packet;
    bool is_valid = read_packet(first, flow->first_length, &packet);
    flow->first = NULL;
    if (error != 0 || !is_valid) {
        fail_flow(flow);
        /* If the destination did not respond, send no reset, so that the program times out too. */
        if (is_valid && error != ETIMEDOUT)
            reset_program(&packet);
    } else {
        set_state(flow, ACCEPTING);
        send_to_listener(flow, &packet);
    }
    free(first);
}

void handle_tcp_event(struct flow *flow, uint32_t events)
{
    if (flow->state == CONNECTING && events & (EPOLLOUT | EPOLLERR | EPOLLHUP))
        finish_connect(flow);
    else if (flow->state == OPEN)
        copy_both_ways(flow);
}
