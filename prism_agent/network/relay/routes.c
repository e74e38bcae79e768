#include "routes.h"

#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/rtnetlink.h>
#include <netinet/in.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#ifndef IP_LOCAL_PORT_RANGE
#define IP_LOCAL_PORT_RANGE 51 /* Linux 6.3; earlier kernels refuse it */
#endif

enum {
    /* The same as in ../relay_process.py. */
    PORT_RESERVES = 16,
    /* The same as in ../relay_table.py. */
    OWN_ADDRESSES_MAX = 32,
};

static int routes = -1;
static int rules = -1;
/* The last port in the upper half, the first one in the lower half; 0: no limit. */
static uint32_t port_range, reserve_range;

int open_routes(const char *rules_path)
{
    rules = open(rules_path, O_RDONLY | O_CLOEXEC);
    if (rules < 0)
        return -1;
    struct timeval timeout = {.tv_sec = 1};
    routes = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, NETLINK_ROUTE);
    return routes < 0 ? -1 : setsockopt(routes, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
}

void read_port_range(unsigned reserve)
{
    unsigned first, last;
    FILE *file = fopen("/proc/sys/net/ipv4/ip_local_port_range", "re");
    if (file == NULL)
        return;
    /* Leave a quarter of the ports to the node, for example for its DNS lookups, in case sandboxes
     * use up their ports. */
    if (fscanf(file, "%u %u", &first, &last) == 2 && first < last && last <= UINT16_MAX) {
        /* The next eighth of the ports is divided into the reserves of the projects. */
        unsigned start = first + (last - first) / 4, size = (last - first) / 8 / PORT_RESERVES;
        port_range = last << 16 | (start + PORT_RESERVES * size);
        start += reserve % PORT_RESERVES * size;
        reserve_range = size > 0 ? (start + size - 1) << 16 | start : 0;
    }
    fclose(file);
}

int open_outer(bool is_ipv6, int kind)
{
    int made = socket(is_ipv6 ? AF_INET6 : AF_INET, kind | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (made >= 0 && port_range != 0)
        setsockopt(made, IPPROTO_IP, IP_LOCAL_PORT_RANGE, &port_range, sizeof port_range);
    return made;
}

bool use_port_reserve(int socket)
{
    return reserve_range != 0 &&
           setsockopt(socket, IPPROTO_IP, IP_LOCAL_PORT_RANGE, &reserve_range, sizeof reserve_range) == 0;
}

/* Returns the type of the route to an address; RTN_UNSPEC if there is none, RTN_UNREACHABLE after other errors. */
static int route_type(const struct address *address, bool is_ipv6)
{
    static uint32_t sequence;
    size_t size = is_ipv6 ? 16 : 4;
    struct {
        struct nlmsghdr header;
        struct rtmsg route;
        struct rtattr attribute;
        uint8_t destination[16];
    } query = {
        .header = {.nlmsg_type = RTM_GETROUTE, .nlmsg_flags = NLM_F_REQUEST,
                   .nlmsg_seq = ++sequence},
        .route = {.rtm_family = is_ipv6 ? AF_INET6 : AF_INET, .rtm_dst_len = (uint8_t)(8 * size)},
        .attribute = {.rta_type = RTA_DST, .rta_len = (uint16_t)RTA_LENGTH(size)},
    };
    memcpy(query.destination, address->bytes, size);
    query.header.nlmsg_len = (uint32_t)(sizeof query - sizeof query.destination + size);
    if (send(routes, &query, query.header.nlmsg_len, 0) < 0)
        return RTN_UNREACHABLE;
    union {
        struct nlmsghdr header;
        uint8_t bytes[4096];
    } answer;
    do {
        ssize_t length = recv(routes, &answer, sizeof answer, 0);
        if (length < (ssize_t)NLMSG_LENGTH(sizeof(struct rtmsg)))
            return RTN_UNREACHABLE;
    } while (answer.header.nlmsg_seq != sequence);
    if (answer.header.nlmsg_type != RTM_NEWROUTE)
        return ((struct nlmsgerr *)NLMSG_DATA(&answer.header))->error == -ENETUNREACH ? RTN_UNSPEC : RTN_UNREACHABLE;
    return ((struct rtmsg *)NLMSG_DATA(&answer.header))->rtm_type;
}

static bool may_reach_own(const struct address *address)
{
    struct {
        struct address addresses[OWN_ADDRESSES_MAX];
        uint64_t count;
    } own;
    if (pread(rules, &own, sizeof own, 0) != sizeof own)
        return false;
    for (uint64_t i = 0; i < own.count && i < OWN_ADDRESSES_MAX; i++)
        if (memcmp(&own.addresses[i], address, sizeof *address) == 0)
            return true;
    return false;
}

enum route find_route(const struct address *destination, uint16_t tcp_port, bool is_ipv6, bool is_tunnel)
{
    int type = route_type(destination, is_ipv6);
    if (type == RTN_LOCAL) {
        /* The entry of a model has its port after its IPv4 address. */
        struct address model = *destination;
        if (!is_ipv6)
            memcpy(model.bytes + 4, &tcp_port, sizeof tcp_port);
        return may_reach_own(destination) || may_reach_own(&model) ? ROUTE_OPEN : ROUTE_TO_NODE;
    }
    /* A node behind a proxy may have no default route. */
    return type == RTN_UNICAST || (type == RTN_UNSPEC && is_tunnel) ? ROUTE_OPEN : ROUTE_NONE;
}
