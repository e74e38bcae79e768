/* The relay's epoll instance. */
#ifndef EVENTS_H
#define EVENTS_H

#include "flows.h"

#include <sys/epoll.h>

extern int epoll_fd;

/* The kind of descriptor that an epoll event belongs to. */
enum source { DEVICE, LISTENER, REFUSALS, PINGS, FLOW };

/* Adds a socket to the epoll set, or changes its events. `flow` is NULL except for FLOW. */
int watch(enum source source, int socket, uint32_t events, const struct flow *flow);

#endif
