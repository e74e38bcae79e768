/* The connector: the process that opens the node's sockets for a relay, which cannot name a destination
 * to the kernel. It reads no packets, and trusts no request (docs/adr/0257). */
#ifndef CONNECTOR_H
#define CONNECTOR_H

#include "routes.h"

/* Ports are in network byte order. An ICMP echo request to send can follow in the same message. */
struct request {
    struct address destination;
    uint16_t source_port;
    uint16_t destination_port;
    uint16_t protocol;
    uint8_t is_ipv6;
    uint8_t is_tunnel;
};

/* The descriptors of the connector. Arrays have one for each IP version, or -1. */
struct connector {
    /* The socket to the relay. */
    int channel;
    /* The file in which the agent writes the addresses of the operator's proxies. */
    int proxies;
    /* Raw sockets in the sandbox's network namespace, for `passes_firewall`. */
    int checks[2];
    /* Raw ICMP sockets of the node. */
    int pings[2];
};

/* An entry of `proxies`: the first is for HTTP, the second for HTTPS. See ../relay_process.py. */
struct proxy {
    struct address address;
    uint16_t port, is_ipv6;
};

/* Serves requests until the relay has ended. */
void run_connector(const struct connector *connector);

/* In the relay: sends a request, and waits for the response. `outer` gets a socket that has begun to
 * connect, or -1. For TCP and UDP, ROUTE_OPEN always comes with a socket. */
enum route ask_connector(int channel, const struct request *request, const void *echo, size_t echo_bytes, int *outer);

#endif
