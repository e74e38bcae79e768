/* The connection to the agent. */
#ifndef PRISM_CONNECTION_H
#define PRISM_CONNECTION_H

#include <stdint.h>

extern int connection_fd; /* -1: no agent is connected */

/* Accept a connection, which replaces the current one. A new connection comes from an agent that
 * replaces the previous agent, which may have been killed. */
void accept_connection(int listen_fd);
void drop_connection(void);

/* Send an event, with a descriptor unless `fd` is -1. If the event cannot be sent, the agent does
 * not read its messages, so the connection is closed. The agent then connects again and asks for
 * the state of all execs. */
void send_event(uint32_t kind, uint64_t exec, int64_t a, int64_t b, int fd);
/* Send an UPDATE for each exec with `update_due`. An UPDATE contains the current state, not a
 * change. So if it does not fit into the socket now, it is sent later with newer values. */
void send_updates(void);

#endif
