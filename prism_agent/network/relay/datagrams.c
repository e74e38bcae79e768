/* UDP, and ICMP echo requests ("ping").
 *
 * Each UDP flow has its own socket, so the kernel matches replies to flows. All echo requests share
 * a raw socket, since only root can open one. The identifier in each reply selects the flow.
 * That socket gets the replies for the whole node, and identifiers are too short to be unique there. So
 * the relay inserts its mark before the data of each request, and accepts only replies with this mark.
 */
#define _GNU_SOURCE
#include "datagrams.h"

#include <arpa/inet.h>
#include <errno.h>
#include <linux/icmp.h>
#include <netinet/icmp6.h>
#include <netinet/in.h>
#include <netinet/ip.h>
#include <netinet/udp.h>
#include <string.h>
#include <sys/random.h>
#include <sys/socket.h>

#include "device.h"
#include "events.h"
#include "outbound.h"

enum {
    /* Number of datagrams to read from one socket before other sockets get their turn. */
    DATAGRAMS_MAX = 32,
    /* The size of a UDP header, and also of an ICMP header. */
    HEADER_BYTES = 8,
};

int pings[2] = {-1, -1};
/* Random. It comes first in the data, because some servers truncate their replies. */
static uint64_t mark;
static _Alignas(8) uint8_t buffer[HEADERS_BYTES_MAX + PACKET_BYTES_MAX];

int open_pings(void)
{
    const int kind = SOCK_RAW | SOCK_NONBLOCK | SOCK_CLOEXEC;
    struct icmp_filter only_answers = {.data = ~(1u << ICMP_ECHOREPLY)};
    struct icmp6_filter only_answers6;
    ICMP6_FILTER_SETBLOCKALL(&only_answers6);
    ICMP6_FILTER_SETPASS(ICMP6_ECHO_REPLY, &only_answers6);
    if (getrandom(&mark, sizeof mark, 0) != sizeof mark)
        return -1;
    pings[0] = socket(AF_INET, kind, IPPROTO_ICMP);
    pings[1] = socket(AF_INET6, kind, IPPROTO_ICMPV6);
    if (pings[0] >= 0 &&
        (setsockopt(pings[0], SOL_RAW, ICMP_FILTER, &only_answers, sizeof only_answers) != 0 ||
         watch(PINGS, pings[0], EPOLLIN, NULL) != 0))
        return -1;
    if (pings[1] >= 0 && (setsockopt(pings[1], IPPROTO_ICMPV6, ICMP6_FILTER, &only_answers6,
                                     sizeof only_answers6) != 0 ||
                          watch(PINGS, pings[1], EPOLLIN, NULL) != 0))
        return -1;
    return 0;
}

static void send_ping(struct flow *flow, const struct packet *packet)
{
    uint8_t *request = buffer + HEADERS_BYTES_MAX;
    /* This fits, because the packet's IP header was longer than the mark. */
    size_t size = packet->transport_length + sizeof mark;
    struct address none = {0};
    memcpy(request, packet->transport, HEADER_BYTES);
    memcpy(request + HEADER_BYTES, &mark, sizeof mark);
    memcpy(request + HEADER_BYTES + sizeof mark, packet->transport + HEADER_BYTES,
           packet->transport_length - HEADER_BYTES);
    ((struct icmphdr *)request)->un.echo.id = htons((uint16_t)flow_number(flow));
    /* This computes the checksum for IPv4. For IPv6, the kernel computes it. */
    finish_packet(request, &size, false, IPPROTO_ICMP, &none, &none);
    send_echo(flow, request, packet->transport_length + sizeof mark);
}

void handle_datagram(struct packet *packet)
{
    struct flow *flow = find_flow(packet);
    if (flow == NULL) {
        flow = begin_flow(packet, DATAGRAMS);
        if (flow == NULL)
            return;
        if (flow->protocol == IPPROTO_UDP && watch(FLOW, flow->outer, EPOLLIN, flow) != 0) {
            fail_flow(flow);
            return;
        }
    }
    set_state(flow, DATAGRAMS);
    flow->counts->sent_bytes += packet->transport_length - HEADER_BYTES;
    if (flow->protocol != IPPROTO_UDP) {
        send_ping(flow, packet);
        return;
    }
    const uint8_t *data = packet->transport + sizeof(struct udphdr);
    size_t length = packet->transport_length - sizeof(struct udphdr);
    /* The first call can report the refusal of an earlier datagram. */
    if (send(flow->outer, data, length, 0) < 0 && errno == ECONNREFUSED)
        send(flow->outer, data, length, 0);
}

/* Sends the transport message in `buffer` to the program in the sandbox. */
static void send_answer(struct flow *flow, size_t length)
{
    flow->counts->received_bytes += length - HEADER_BYTES;
    const uint8_t *packet =
        finish_packet(buffer + HEADERS_BYTES_MAX, &length, flow->is_ipv6, flow->protocol,
                      &flow->destination, &OWN_ADDRESSES[flow->is_ipv6]);
    set_state(flow, DATAGRAMS);
    send_packet(packet, length);
}

void receive_datagrams(struct flow *flow)
{
    for (int i = 0; i < DATAGRAMS_MAX; i++) {
        uint8_t *message = buffer + HEADERS_BYTES_MAX;
        ssize_t size = recv(flow->outer, message + sizeof(struct udphdr),
                            PACKET_BYTES_MAX - 40 - sizeof(struct udphdr), 0);
        if (size < 0)
            return;
        size_t length = (size_t)size + sizeof(struct udphdr);
        struct udphdr header = {.source = flow->destination_port, .dest = flow->source_port,
                                .len = htons((uint16_t)length)};
        memcpy(message, &header, sizeof header);
        send_answer(flow, length);
    }
}

void receive_pings(int socket)
{
    bool is_ipv6 = socket == pings[1];
    for (int i = 0; i < DATAGRAMS_MAX; i++) {
        struct sockaddr_storage name;
        socklen_t name_length = sizeof name;
        uint8_t *message = buffer + HEADERS_BYTES_MAX;
        ssize_t size = recvfrom(socket, message, PACKET_BYTES_MAX - 40, 0, (struct sockaddr *)&name,
                                &name_length);
        if (size < 0)
            return;
        size_t length = (size_t)size;
        struct address from = {0};
        if (is_ipv6) {
            memcpy(from.bytes, &((struct sockaddr_in6 *)&name)->sin6_addr, 16);
        } else {
            /* Unlike IPv6, the message begins with the IP header. */
            size_t header = length > 0 ? (message[0] & 15) * 4u : 0;
            if (length < header)
                continue;
            length -= header;
            memmove(message, message + header, length);
            memcpy(from.bytes, &((struct sockaddr_in *)&name)->sin_addr, 4);
        }
        if (length < HEADER_BYTES + sizeof mark || memcmp(message + HEADER_BYTES, &mark, sizeof mark) != 0)
            continue;
        struct icmphdr *answer = (struct icmphdr *)message;
        struct flow *flow = flow_at(ntohs(answer->un.echo.id));
        if (flow == NULL || flow->state != DATAGRAMS || flow->protocol == IPPROTO_UDP ||
            flow->is_ipv6 != is_ipv6 || memcmp(&from, &flow->destination, sizeof from) != 0)
            continue;
        answer->un.echo.id = flow->source_port;
        length -= sizeof mark;
        memmove(message + HEADER_BYTES, message + HEADER_BYTES + sizeof mark, length - HEADER_BYTES);
        send_answer(flow, length);
    }
}
