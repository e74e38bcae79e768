/* TCP connections. tcp.c describes how they are relayed. */
#ifndef TCP_H
#define TCP_H

#include "flows.h"

void handle_tcp(struct packet *packet);
void accept_programs(int listener);
void handle_tcp_event(struct flow *flow, uint32_t events);

#endif
