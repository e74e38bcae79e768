#define _GNU_SOURCE
#include "network.h"

#include <arpa/inet.h>
#include <errno.h>
#include <linux/ipv6.h>
#include <net/if.h>
#include <net/route.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include "../launcher/launch.h"

uint32_t own_address = INADDR_NONE, member_address;

static struct sockaddr address_of(const char *text)
{
    union {
        struct sockaddr_in ipv4;
        struct sockaddr any;
    } address = {.ipv4 = {.sin_family = AF_INET, .sin_addr.s_addr = inet_addr(text)}};
    return address.any;
}

static int configure(unsigned long request, void *argument)
{
    int fd = socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0), result = ioctl(fd, request, argument);
    close(fd);
    return result;
}

int start_loopback(void)
{
    return configure(SIOCSIFFLAGS, &(struct ifreq){.ifr_name = "lo", .ifr_flags = IFF_UP});
}

int set_own_address(const char *address)
{
    own_address = inet_addr(address);
    return configure(SIOCSIFADDR, &(struct ifreq){.ifr_name = "eth0", .ifr_addr = address_of(address)}) ||
           configure(SIOCSIFNETMASK, &(struct ifreq){.ifr_name = "eth0", .ifr_addr = address_of("255.255.255.0")}) ||
           configure(SIOCSIFFLAGS, &(struct ifreq){.ifr_name = "eth0", .ifr_flags = IFF_UP | IFF_MULTICAST}) ||
           write_value("/proc/sys/net/ipv4/conf/eth0/route_localnet", "1") ? -1 : 0;
}

int join_ipv6_network(const char *network)
{
    int fd = socket(AF_INET6, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    if (fd < 0)
        return errno == EAFNOSUPPORT ? 0 : -1;
    int device = (int)if_nametoindex("eth0");
    struct in6_ifreq own = {.ifr6_prefixlen = 64, .ifr6_ifindex = device};
    inet_pton(AF_INET6, network, &own.ifr6_addr);
    struct in6_rtmsg route = {.rtmsg_gateway = own.ifr6_addr, .rtmsg_flags = RTF_UP | RTF_GATEWAY, .rtmsg_ifindex = device};
    own.ifr6_addr.s6_addr[15] = 0x15;
    route.rtmsg_gateway.s6_addr[15] = 2;
    /* Autoconfiguration (RFC 4862) would leave the first commands without IPv6 for seconds. */
    int result = write_value("/proc/sys/net/ipv6/conf/eth0/accept_ra", "0") ||
                 write_value("/proc/sys/net/ipv6/conf/eth0/accept_dad", "0") ||
                 ioctl(fd, SIOCSIFADDR, &own) || ioctl(fd, SIOCADDRT, &route) ? -1 : 0;
    close(fd);
    return result;
}

int set_member_address(const char *address)
{
    /* Without flags, this removes the earlier address. */
    if (member_address)
        configure(SIOCSIFFLAGS, &(struct ifreq){.ifr_name = "lo:1"});
    if (!(member_address = inet_addr(address)))
        return 0;
    return configure(SIOCSIFADDR, &(struct ifreq){.ifr_name = "lo:1", .ifr_addr = address_of(address)}) ||
           configure(SIOCSIFNETMASK, &(struct ifreq){.ifr_name = "lo:1", .ifr_addr = address_of("255.255.255.255")}) ? -1 : 0;
}

int add_route(const char *destination, const char *mask, const char *gateway)
{
    struct rtentry route = {.rt_dst = address_of(destination), .rt_genmask = address_of(mask),
                            .rt_gateway = address_of(gateway), .rt_flags = RTF_UP | RTF_GATEWAY};
    return configure(SIOCADDRT, &route);
}
