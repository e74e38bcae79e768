#define _GNU_SOURCE
#include "connector.h"

#include <errno.h>
#include <netinet/icmp6.h>
#include <netinet/in.h>
#include <netinet/ip_icmp.h>
#include <netinet/tcp.h>
#include <netinet/udp.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

/* The sources of the packets of `passes_firewall`. They are not the sandbox's, so no program gets a refusal. */
static const struct address CHECK_ADDRESSES[2] = {
    {{198, 18, 0, 3}},
    {{0xfd, 0x50, 0x72, 0x69, 0x73, 0x6d, [15] = 3}},
};

/* The current request. The two processes do not share this memory. */
static struct {
    struct request request;
    uint8_t echo[PACKET_BYTES_MAX];
} message;

union socket_address {
    struct sockaddr any;
    struct sockaddr_in ipv4;
    struct sockaddr_in6 ipv6;
};

union one_descriptor {
    struct cmsghdr header;
    uint8_t bytes[CMSG_SPACE(sizeof(int))];
};

static union socket_address socket_address(const struct request *request, uint16_t port)
{
    union socket_address address = {.ipv6 = {.sin6_family = AF_INET6, .sin6_port = port}};
    if (request->is_ipv6) {
        memcpy(&address.ipv6.sin6_addr, request->destination.bytes, 16);
    } else {
        address.ipv4 = (struct sockaddr_in){.sin_family = AF_INET, .sin_port = port};
        memcpy(&address.ipv4.sin_addr, request->destination.bytes, 4);
    }
    return address;
}

static bool is_ping(const struct request *request)
{
    return request->protocol == (request->is_ipv6 ? IPPROTO_ICMPV6 : IPPROTO_ICMP);
}

static uint8_t echo_type(const struct request *request)
{
    return request->is_ipv6 ? ICMP6_ECHO_REQUEST : ICMP_ECHO;
}

static bool is_valid(const struct request *request)
{
    static const uint8_t padding[12];
    union socket_address address = socket_address(request, 0);
    if (request->is_ipv6 > 1)
        return false;
    /* The rules for IPv6 would judge such an address, but its socket would use IPv4. */
    if (request->is_ipv6 && IN6_IS_ADDR_V4MAPPED(&address.ipv6.sin6_addr))
        return false;
    if (!request->is_ipv6 && memcmp(request->destination.bytes + 4, padding, sizeof padding) != 0)
        return false;
    if (request->protocol == IPPROTO_TCP)
        return true;
    return !request->is_tunnel && (request->protocol == IPPROTO_UDP || is_ping(request));
}

/* Sends the first packet of such a connection inside the sandbox's namespace. The call fails if the
 * firewall refuses the packet. So the connector needs no copy of the rules, or of the resolved names. */
static bool passes_firewall(const struct connector *connector, const struct request *request)
{
    _Alignas(8) uint8_t buffer[HEADERS_BYTES_MAX + sizeof(struct tcphdr)] = {0};
    uint8_t *transport = buffer + HEADERS_BYTES_MAX;
    size_t length = sizeof(struct tcphdr);
    if (request->protocol == IPPROTO_TCP) {
        struct tcphdr tcp = {.source = request->source_port, .dest = request->destination_port, .doff = 5, .syn = 1};
        memcpy(transport, &tcp, sizeof tcp);
    } else if (request->protocol == IPPROTO_UDP) {
        struct udphdr udp = {.source = request->source_port, .dest = request->destination_port, .len = htons(length)};
        memcpy(transport, &udp, sizeof udp);
    } else {
        transport[0] = echo_type(request);
    }
    const uint8_t *packet = finish_packet(transport, &length, request->is_ipv6, (uint8_t)request->protocol,
                                          &CHECK_ADDRESSES[request->is_ipv6], &request->destination);
    return send(connector->checks[request->is_ipv6], packet, length, 0) == (ssize_t)length;
}

/* Replaces the destination by the operator's proxy. Returns false if there is none. */
static bool lead_to_proxy(int proxies, struct request *request)
{
    struct proxy proxy;
    off_t offset = request->destination_port == htons(443) ? sizeof proxy : 0;
    if (pread(proxies, &proxy, sizeof proxy, offset) != sizeof proxy)
        return false;
    request->destination = proxy.address;
    request->destination_port = proxy.port;
    request->is_ipv6 = proxy.is_ipv6 != 0;
    return proxy.port != 0;
}

/* Returns a socket that has begun to connect, or -1. */
static int connect_outer(const struct request *request)
{
    int outer = open_outer(request->is_ipv6, request->protocol == IPPROTO_TCP ? SOCK_STREAM : SOCK_DGRAM);
    if (outer < 0)
        return -1;
    union socket_address address = socket_address(request, request->destination_port);
    int result = connect(outer, &address.any, sizeof address);
    /* These are the errors of TCP and of UDP if no port is free. */
    if (result != 0 && (errno == EADDRNOTAVAIL || errno == EAGAIN) && use_port_reserve(outer))
        result = connect(outer, &address.any, sizeof address);
    if (result == 0 || errno == EINPROGRESS)
        return outer;
    close(outer);
    return -1;
}

static enum route handle_request(const struct connector *connector, size_t echo_bytes, int *outer)
{
    struct request *request = &message.request;
    if (!is_valid(request) || !passes_firewall(connector, request))
        return ROUTE_NONE;
    uint16_t tcp_port = request->protocol == IPPROTO_TCP ? request->destination_port : 0;
    enum route route = find_route(&request->destination, tcp_port, request->is_ipv6, request->is_tunnel);
    if (route != ROUTE_OPEN)
        return route;
    if (is_ping(request)) {
        union socket_address address = socket_address(request, 0);
        if (echo_bytes >= sizeof(struct icmphdr) && message.echo[0] == echo_type(request))
            sendto(connector->pings[request->is_ipv6], message.echo, echo_bytes, 0, &address.any, sizeof address);
        return connector->pings[request->is_ipv6] >= 0 ? ROUTE_OPEN : ROUTE_NONE;
    }
    if (!request->is_tunnel || lead_to_proxy(connector->proxies, request))
        *outer = connect_outer(request);
    return *outer >= 0 ? ROUTE_OPEN : ROUTE_NONE;
}

static bool respond(int channel, uint8_t route, int outer)
{
    union one_descriptor control = {.bytes = {0}};
    struct msghdr response = {.msg_iov = &(struct iovec){&route, 1}, .msg_iovlen = 1};
    if (outer >= 0) {
        control.header.cmsg_len = CMSG_LEN(sizeof outer);
        control.header.cmsg_level = SOL_SOCKET;
        control.header.cmsg_type = SCM_RIGHTS;
        memcpy(control.bytes + CMSG_LEN(0), &outer, sizeof outer);
        response.msg_control = &control;
        response.msg_controllen = sizeof control;
    }
    return sendmsg(channel, &response, MSG_NOSIGNAL) == 1;
}

void run_connector(const struct connector *connector)
{
    for (;;) {
        ssize_t size = recv(connector->channel, &message, sizeof message.request + sizeof message.echo, 0);
        if (size < (ssize_t)sizeof message.request)
            return;
        int outer = -1;
        enum route route = handle_request(connector, (size_t)size - sizeof message.request, &outer);
        /* The kernel can refuse a descriptor. That must not end the other connections. */
        if (!respond(connector->channel, route, outer) && !respond(connector->channel, ROUTE_NONE, -1))
            return;
        if (outer >= 0)
            close(outer);
    }
}

enum route ask_connector(int channel, const struct request *request, const void *echo, size_t echo_bytes, int *outer)
{
    *outer = -1;
    message.request = *request;
    if (echo_bytes > 0)
        memcpy(message.echo, echo, echo_bytes);
    if (send(channel, &message, sizeof *request + echo_bytes, MSG_NOSIGNAL) < 0)
        return ROUTE_NONE;
    uint8_t route;
    union one_descriptor control;
    struct msghdr response = {.msg_iov = &(struct iovec){&route, 1}, .msg_iovlen = 1,
                              .msg_control = &control, .msg_controllen = sizeof control};
    /* Otherwise the next request could get this response. The agent starts a new relay. */
    if (recvmsg(channel, &response, 0) != 1)
        exit(1);
    if (response.msg_flags & MSG_CTRUNC)
        return ROUTE_NONE;
    if (response.msg_controllen > 0)
        memcpy(outer, control.bytes + CMSG_LEN(0), sizeof *outer);
    return route;
}
