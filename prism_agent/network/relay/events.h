/* The relay's epoll instance. */
#ifndef EVENTS_H
#define EVENTS_H

#include "flows.h"

#include <sys/epoll.h>

extern int epoll_fd;

/* What an epoll event is about. */
enum source { DEVICE, LISTENER, REFUSALS, PINGS, FLOW };

/* Reports events of a socket. `flow` is NULL except for FLOW. */
int watch(enum source source, int socket, uint32_t events, const struct flow *flow);

#endif
