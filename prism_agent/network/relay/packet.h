/* IP packets of the sandbox: reading, rewriting and building them. */
#ifndef PACKET_H
#define PACKET_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

enum { PACKET_BYTES_MAX = 65535 + 40, HEADERS_BYTES_MAX = 48 };

/* An IPv4 address uses the first four bytes; the others are 0. */
struct address {
    uint8_t bytes[16];
};

/* Ports are in network byte order. For an ICMP echo both ports are the identifier. */
struct packet {
    uint8_t *data, *transport;
    size_t length, transport_length;
    struct address source, destination;
    uint16_t source_port, destination_port;
    uint8_t protocol;
    bool is_ipv6;
    /* Whether it opens a TCP connection that the agent wants to lead to the operator's proxy. */
    bool is_tunnel;
};

enum tcp_flag { TCP_FIN = 1, TCP_SYN = 2, TCP_RST = 4, TCP_ACK = 16, TCP_URG = 32 };

/* Reads a TCP, UDP or ICMP echo request packet. Returns false for every other packet. */
bool read_packet(uint8_t *data, size_t length, struct packet *packet);

/* Like read_packet(), for only the first bytes of a packet. The lengths in `packet` refer to these
 * bytes. */
bool read_headers(uint8_t *data, size_t length, struct packet *packet);

/* Changes both ends of a TCP packet. Ports are in network byte order. */
void readdress(struct packet *packet, const struct address *source, uint16_t source_port,
               const struct address *destination, uint16_t destination_port);

/* Writes the IP header before a transport message of `length` bytes, and the checksums. Returns where the
   packet begins, at most HEADERS_BYTES_MAX bytes before the message, and its length. */
uint8_t *finish_packet(uint8_t *transport, size_t *length, bool is_ipv6, uint8_t protocol,
                       const struct address *source, const struct address *destination);

/* Builds a reset in response to a TCP packet. Returns its start in `buffer`, and its length. */
uint8_t *make_reset(const struct packet *packet, uint8_t *buffer, size_t *length);

#endif
