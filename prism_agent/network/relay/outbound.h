/* Begins a connection from the node to a destination, for TCP and for datagrams. */
#ifndef OUTBOUND_H
#define OUTBOUND_H

#include "flows.h"

#include <sys/socket.h>

/* Returns a new flow for a packet, or NULL if the sandbox cannot have it. In both cases, the
 * attempt is counted in the table. */
struct flow *begin_flow(const struct packet *packet, enum state state);

/* Connects the outer socket of a flow to its destination. Returns false if that fails at once. */
bool connect_outer(const struct flow *flow);

/* Returns the address that sockets use for the destination of a flow, and its length. */
socklen_t socket_address(const struct flow *flow, struct sockaddr_storage *address);

#endif
