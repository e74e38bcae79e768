/* The node's own network: its routes, addresses and ports. */
#ifndef ROUTES_H
#define ROUTES_H

#include "flows.h"

enum route { ROUTE_OPEN, ROUTE_NONE, ROUTE_TO_NODE };

/* Returns whether the sandbox may send a packet to its destination, as far as the node's own routes
   decide. */
enum route find_route(const struct packet *packet);

int open_routes(void);

/* Reserves a part of the node's ports for the node itself, and a small range for each project.
 * `reserve` is the number of the range of this sandbox's project. */
void read_port_range(unsigned reserve);

/* Lets a socket take its port from the reserve of the project. Returns false if there is none. */
bool use_port_reserve(int socket);

/* Opens a socket of the node for a flow. */
int open_outer(const struct flow *flow, int kind);

#endif
