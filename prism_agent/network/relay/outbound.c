#include "outbound.h"

#include <errno.h>
#include <netinet/in.h>
#include <string.h>

#include "routes.h"

socklen_t socket_address(const struct flow *flow, struct sockaddr_storage *address)
{
    memset(address, 0, sizeof *address);
    uint16_t port = flow->protocol == IPPROTO_TCP || flow->protocol == IPPROTO_UDP
                        ? flow->destination_port
                        : 0;
    if (flow->is_ipv6) {
        struct sockaddr_in6 *ipv6 = (struct sockaddr_in6 *)address;
        ipv6->sin6_family = AF_INET6;
        ipv6->sin6_port = port;
        memcpy(&ipv6->sin6_addr, flow->destination.bytes, 16);
        return sizeof *ipv6;
    }
    struct sockaddr_in *ipv4 = (struct sockaddr_in *)address;
    ipv4->sin_family = AF_INET;
    ipv4->sin_port = port;
    memcpy(&ipv4->sin_addr, flow->destination.bytes, 4);
    return sizeof *ipv4;
}

bool connect_outer(const struct flow *flow)
{
    struct sockaddr_storage address;
    socklen_t length = socket_address(flow, &address);
    int result = connect(flow->outer, (struct sockaddr *)&address, length);
    /* These are the errors of TCP and of UDP if no port is free. */
    if (result != 0 && (errno == EADDRNOTAVAIL || errno == EAGAIN) && use_port_reserve(flow->outer))
        result = connect(flow->outer, (struct sockaddr *)&address, length);
    return result == 0 || errno == EINPROGRESS;
}

struct flow *begin_flow(const struct packet *packet, enum state state)
{
    enum route route = find_route(packet);
    struct flow *flow = route == ROUTE_OPEN ? add_flow(packet, state) : NULL;
    if (flow != NULL)
        flow->counts = count_connection(packet, ALLOWED);
    else if (route == ROUTE_NONE)
        count_connection(packet, ALLOWED)->failed_count++;
    else
        count_connection(packet, route == ROUTE_TO_NODE ? OWN_ADDRESS : TOO_MANY);
    return flow;
}
