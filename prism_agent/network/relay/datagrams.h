/* UDP and pings. datagrams.c describes how they are relayed. */
#ifndef DATAGRAMS_H
#define DATAGRAMS_H

#include "flows.h"

/* The raw ICMP socket for each IP version, or -1. The connector sends on them, and the relay receives. */
extern int pings[2];

/* Opens the sockets for pings. Without root privileges on the node, the sandbox cannot ping. */
int open_pings(void);
void handle_datagram(struct packet *packet);
void receive_datagrams(struct flow *flow);
void receive_pings(int socket);

#endif
