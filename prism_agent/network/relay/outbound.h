/* Begins a connection from the node to a destination, for TCP and for datagrams. */
#ifndef OUTBOUND_H
#define OUTBOUND_H

#include "flows.h"

/* The relay's socket to its connector. */
extern int connector_channel;

/* Returns a new flow for a packet, or NULL if the sandbox cannot have it. In both cases, the
 * attempt is counted in the table. For TCP and UDP, the outer socket has begun to connect. */
struct flow *begin_flow(const struct packet *packet, enum state state);

/* Sends an ICMP echo request to the destination of a flow. */
void send_echo(struct flow *flow, const void *echo, size_t echo_bytes);

#endif
