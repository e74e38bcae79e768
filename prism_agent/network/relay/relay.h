/* Shared by the parts of the relay. */
#ifndef RELAY_H
#define RELAY_H

#include "flows.h"

#include <sys/epoll.h>
#include <sys/socket.h>

/* The sandbox's own address, for IPv4 and IPv6. */
extern const struct address OWN_ADDRESSES[2];

/* What an epoll event is about. */
enum source { DEVICE, LISTENER, REFUSALS, PINGS, FLOW };

/* Reports events of a socket. `flow` is NULL except for FLOW. */
int watch(enum source source, int socket, uint32_t events, const struct flow *flow);

/* Sends a packet to the sandbox. */
void send_packet(const uint8_t *data, size_t length);

/* Returns a new flow for a packet, or NULL if the sandbox cannot have it. Both count in the table. */
struct flow *begin_flow(const struct packet *packet, enum state state);

enum route { ROUTE_OPEN, ROUTE_NONE, ROUTE_TO_NODE };

/* Returns whether the sandbox may send a packet to its destination, as far as the node's own routes
   decide. */
enum route find_route(const struct packet *packet);

/* Reads the addresses of the node that the sandbox may reach, separated by commas. Returns false if one
   is malformed. */
bool allow_own_addresses(char *list);

int open_routes(void);

/* Reserves a part of the node's ports for the node itself, and a small one for each project.
   `reserve` is the number of the part that this sandbox's project has. */
void read_port_range(unsigned reserve);

/* Lets a socket take its port from the reserve of the project. Returns false if there is none. */
bool use_port_reserve(int socket);

/* Connects the outer socket of a flow to its destination. Returns false if that fails at once. */
bool connect_outer(const struct flow *flow);

/* Opens a socket of the node for a flow. */
int open_outer(const struct flow *flow, int kind);

/* Returns the address that sockets use for the destination of a flow, and its length. */
socklen_t socket_address(const struct flow *flow, struct sockaddr_storage *address);

/* ── tcp.c ── */
void handle_tcp(struct packet *packet);
void accept_programs(int listener);
void handle_tcp_event(struct flow *flow, uint32_t events);

/* ── datagrams.c ── */
/* Opens the sockets for pings. Without the rights of root on the node, the sandbox has no pings. */
int open_pings(void);
void handle_datagram(struct packet *packet);
void receive_datagrams(struct flow *flow);
void receive_pings(int socket);

#endif
