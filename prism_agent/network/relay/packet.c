#include "packet.h"

#include <arpa/inet.h>
#include <netinet/icmp6.h>
#include <netinet/in.h>
#include <netinet/ip.h>
#include <netinet/ip6.h>
#include <netinet/ip_icmp.h>
#include <netinet/tcp.h>
#include <netinet/udp.h>
#include <string.h>

static uint32_t sum(const void *data, size_t length, uint32_t total)
{
    const uint8_t *bytes = data;
    uint64_t wide = total;
    for (; length >= 4; bytes += 4, length -= 4) {
        uint32_t word;
        memcpy(&word, bytes, 4);
        wide += word;
    }
    uint32_t rest = 0;
    memcpy(&rest, bytes, length);
    wide += rest;
    while (wide >> 16)
        wide = (wide & 0xffff) + (wide >> 16);
    return (uint32_t)wide;
}

static uint16_t fold(uint32_t total)
{
    while (total >> 16)
        total = (total & 0xffff) + (total >> 16);
    return (uint16_t)~total;
}

static size_t address_length(bool is_ipv6)
{
    return is_ipv6 ? 16 : 4;
}

bool read_headers(uint8_t *data, size_t length, struct packet *packet)
{
    memset(packet, 0, sizeof *packet);
    packet->data = data;
    packet->length = length;
    size_t header;
    if (length >= sizeof(struct iphdr) && data[0] >> 4 == 4) {
        struct iphdr *ip = (struct iphdr *)data;
        header = ip->ihl * 4u;
        if (header < sizeof *ip || header > length || ip->frag_off & htons(IP_MF | IP_OFFMASK))
            return false;
        packet->protocol = ip->protocol;
        memcpy(packet->source.bytes, &ip->saddr, 4);
        memcpy(packet->destination.bytes, &ip->daddr, 4);
    } else if (length >= sizeof(struct ip6_hdr) && data[0] >> 4 == 6) {
        /* A packet with extension headers is not forwarded: programs rarely send them. */
        struct ip6_hdr *ip = (struct ip6_hdr *)data;
        header = sizeof *ip;
        packet->is_ipv6 = true;
        packet->protocol = ip->ip6_nxt;
        memcpy(packet->source.bytes, &ip->ip6_src, 16);
        memcpy(packet->destination.bytes, &ip->ip6_dst, 16);
    } else {
        return false;
    }
    packet->transport = data + header;
    packet->transport_length = length - header;
    if (packet->transport_length < 8)
        return false;
    uint16_t ports[4];
    memcpy(ports, packet->transport, sizeof ports);
    packet->source_port = ports[0];
    packet->destination_port = ports[1];
    switch (packet->protocol) {
    case IPPROTO_TCP:
        if (packet->transport_length < sizeof(struct tcphdr))
            return false;
        /* No socket sends an urgent pointer without its flag. Only a rule of ../policy.py sets one. */
        packet->is_tunnel = !(packet->transport[13] & TCP_URG) && packet->transport[19] == 1;
        return true;
    case IPPROTO_UDP:
        return true;
    case IPPROTO_ICMP:
    case IPPROTO_ICMPV6:
        packet->source_port = packet->destination_port = ports[2];
        return packet->is_ipv6
                   ? packet->protocol == IPPROTO_ICMPV6 && packet->transport[0] == ICMP6_ECHO_REQUEST
                   : packet->protocol == IPPROTO_ICMP && packet->transport[0] == ICMP_ECHO;
    default:
        return false;
    }
}

bool read_packet(uint8_t *data, size_t length, struct packet *packet)
{
    if (!read_headers(data, length, packet))
        return false;
    size_t stated = packet->is_ipv6 ? ntohs(((struct ip6_hdr *)data)->ip6_plen) + sizeof(struct ip6_hdr)
                                    : ntohs(((struct iphdr *)data)->tot_len);
    return stated == length && (packet->protocol != IPPROTO_UDP ||
                                ntohs(((struct udphdr *)packet->transport)->len) == packet->transport_length);
}

static uint16_t *checksum_of(uint8_t *transport, uint8_t protocol)
{
    switch (protocol) {
    case IPPROTO_TCP:
        return &((struct tcphdr *)transport)->check;
    case IPPROTO_UDP:
        return &((struct udphdr *)transport)->check;
    default:
        return &((struct icmphdr *)transport)->checksum;
    }
}

uint8_t *finish_packet(uint8_t *transport, size_t *length, bool is_ipv6, uint8_t protocol,
                       const struct address *source, const struct address *destination)
{
    size_t size = address_length(is_ipv6), payload = *length;
    uint16_t *check = checksum_of(transport, protocol);
    *check = 0;
    uint32_t total = 0;
    if (protocol != IPPROTO_ICMP) {
        total = sum(source->bytes, size, 0) + sum(destination->bytes, size, 0);
        total += htons(protocol) + htons((uint16_t)payload);
    }
    *check = fold(sum(transport, payload, total));
    if (protocol == IPPROTO_UDP && *check == 0)
        *check = 0xffff;
    if (is_ipv6) {
        struct ip6_hdr *ip = (struct ip6_hdr *)(transport - sizeof *ip);
        *ip = (struct ip6_hdr){.ip6_flow = htonl(6u << 28), .ip6_plen = htons((uint16_t)payload),
                               .ip6_nxt = protocol, .ip6_hlim = 64};
        memcpy(&ip->ip6_src, source->bytes, size);
        memcpy(&ip->ip6_dst, destination->bytes, size);
        *length += sizeof *ip;
        return (uint8_t *)ip;
    }
    struct iphdr *ip = (struct iphdr *)(transport - sizeof *ip);
    *ip = (struct iphdr){.version = 4, .ihl = 5, .ttl = 64, .protocol = protocol,
                         .tot_len = htons((uint16_t)(payload + sizeof *ip))};
    memcpy(&ip->saddr, source->bytes, size);
    memcpy(&ip->daddr, destination->bytes, size);
    ip->check = fold(sum(ip, sizeof *ip, 0));
    *length += sizeof *ip;
    return (uint8_t *)ip;
}

void readdress(struct packet *packet, const struct address *source, uint16_t source_port,
               const struct address *destination, uint16_t destination_port)
{
    memcpy(packet->transport, &source_port, 2);
    memcpy(packet->transport + 2, &destination_port, 2);
    packet->length = packet->transport_length;
    packet->data = finish_packet(packet->transport, &packet->length, packet->is_ipv6,
                                 packet->protocol, source, destination);
}

uint8_t *make_reset(const struct packet *packet, uint8_t *buffer, size_t *length)
{
    const struct tcphdr *cause = (const struct tcphdr *)packet->transport;
    struct tcphdr *reset = (struct tcphdr *)(buffer + HEADERS_BYTES_MAX);
    size_t data = packet->transport_length - cause->doff * 4u;
    *reset = (struct tcphdr){.source = packet->destination_port, .dest = packet->source_port,
                             .doff = 5, .rst = 1};
    if (cause->ack) {
        reset->seq = cause->ack_seq;
    } else {
        reset->ack = 1;
        reset->ack_seq = htonl((uint32_t)(ntohl(cause->seq) + data + cause->syn + cause->fin));
    }
    *length = sizeof *reset;
    return finish_packet((uint8_t *)reset, length, packet->is_ipv6, IPPROTO_TCP,
                         &packet->destination, &packet->source);
}
