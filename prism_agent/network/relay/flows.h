/* The connections of a sandbox: TCP connections, UDP flows and series of ICMP echo requests. */
#ifndef FLOWS_H
#define FLOWS_H

#include "table.h"

enum {
    /* Maximum number of connections that are open at once. */
    OPEN_FLOWS_MAX = 2048,
    /* How many of the open connections may be UDP flows and pings. Each UDP flow occupies one of
     * the node's ports. */
    DATAGRAM_FLOWS_MAX = 512,
    /* Includes ended TCP connections, whose last packets are still on their way. */
    FLOWS_MAX = 8192,
};

enum state {
    FREE,
    /* TCP: the connection to the destination is being opened. */
    CONNECTING,
    /* TCP: the destination has accepted; the sandbox's program is being connected. */
    ACCEPTING,
    OPEN,
    /* TCP: closed, but packets of the sandbox's program are still rewritten. */
    ENDED,
    /* UDP and ICMP. */
    DATAGRAMS,
    STATES,
};

struct flow {
    enum state state;
    /* Counts the uses of this slot, so that a late event or packet is recognised. */
    uint16_t generation;
    uint16_t source_port, destination_port;
    struct address destination;
    uint8_t protocol;
    bool is_ipv6, is_tunnel;
    /* The socket to the destination, and for TCP the one to the sandbox's program; -1: none. */
    int outer, inner;
    /* The first packet of a TCP connection, until the destination has accepted. */
    uint8_t *first;
    size_t first_length;
    /* Whether the end of file from each side was forwarded: [0] from outer, [1] from inner. */
    bool ended[2];
    int64_t used_ms;
    /* The table entry in which the flow's bytes are counted. */
    struct destination *counts;
    /* Neighbours in the list of flows with the same state, and in the hash bucket. */
    struct flow *previous, *next, *chain;
};

/* Returns the flow that a packet of the sandbox belongs to, or NULL. */
struct flow *find_flow(const struct packet *packet);

/* Sets how many flows can be open at once, up to OPEN_FLOWS_MAX. */
void limit_flows(unsigned maximum);

/* Returns a new flow for a packet, or NULL if too many are open. */
struct flow *add_flow(const struct packet *packet, enum state state);

/* Puts a flow at the end of the list of a state, and sets its time. */
void set_state(struct flow *flow, enum state state);

/* Returns the flow that has been in a state for the longest time, or NULL. */
struct flow *oldest_flow(enum state state);

/* Closes the sockets of a flow. With `reset`, the programs at both ends see an error. The slot of a
   TCP connection is kept for its last packets. */
void close_flow(struct flow *flow, bool reset);

/* Closes a flow that has not reached its destination. */
void fail_flow(struct flow *flow);

unsigned flow_number(const struct flow *flow);

/* Returns the flow with this number, or NULL if no flow has it. */
struct flow *flow_at(unsigned number);

/* Returns the flow with this number, if its slot was not used again since. */
struct flow *numbered_flow(unsigned number, uint16_t generation);

int64_t now_ms(void);

#endif
