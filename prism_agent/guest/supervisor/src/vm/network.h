/* The addresses and routes of a guest. Functions return 0, or -1 with errno. */
#ifndef PRISM_VM_NETWORK_H
#define PRISM_VM_NETWORK_H

#include <stdint.h>

/* The IPv4 address of eth0; INADDR_NONE without a network. */
extern uint32_t own_address;
/* The guest's address in a private network; 0 if it is in none. */
extern uint32_t member_address;

int start_loopback(void);
/* Bring up eth0 with an address in a /24 network. */
int set_own_address(const char *address);
/* Give eth0 the address ::15 in a /64 network whose gateway is ::2, if the kernel has IPv6. */
int join_ipv6_network(const char *network);
/* Replace the address in the private network; "0.0.0.0" removes it. */
int set_member_address(const char *address);
int add_route(const char *destination, const char *mask, const char *gateway);

#endif
