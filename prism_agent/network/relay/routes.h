/* The node's own network: its routes, addresses and ports. Only the connector uses them. */
#ifndef ROUTES_H
#define ROUTES_H

#include "packet.h"

enum route { ROUTE_OPEN, ROUTE_NONE, ROUTE_TO_NODE };

/* Returns whether the sandbox may send a packet to a destination, as far as the node's own routes
   decide. `tcp_port` is in network byte order, and 0 for other protocols. */
enum route find_route(const struct address *destination, uint16_t tcp_port, bool is_ipv6, bool is_tunnel);

/* The file at `rules_path` begins with the addresses of the node that the sandbox may reach. */
int open_routes(const char *rules_path);

/* Reserves a part of the node's ports for the node itself, and a small range for each project.
 * `reserve` is the number of the range of this sandbox's project. */
void read_port_range(unsigned reserve);

/* Lets a socket take its port from the reserve of the project. Returns false if there is none. */
bool use_port_reserve(int socket);

/* Opens a socket of the node for a flow. */
int open_outer(bool is_ipv6, int kind);

#endif
