/* The addresses and routes of a guest. Functions return 0, or -1 with errno. */
#ifndef PRISM_VM_NETWORK_H
#define PRISM_VM_NETWORK_H

#include <stdint.h>

/* The IPv4 address of eth0; INADDR_NONE without a network. */
extern uint32_t own_address;
/* Its address in a private network; 0: it is in none. */
extern uint32_t member_address;

int start_loopback(void);
/* Start eth0, in a network with 24 bits. */
int set_own_address(const char *address);
/* Replace the address in the private network; "0.0.0.0" removes it. */
int set_member_address(const char *address);
int add_route(const char *destination, const char *mask, const char *gateway);

#endif
