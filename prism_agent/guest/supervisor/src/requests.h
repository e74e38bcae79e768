/* Handles requests of the agent. */
#ifndef PRISM_REQUESTS_H
#define PRISM_REQUESTS_H

#include <stdbool.h>

#include "protocol.h"

/* The grace period of a sandbox's programs when the machine shuts down. systemd waits 90 s for all
 * sandboxes together. */
#define SHUTDOWN_NS 10000000000

/* Handle a request. `fds` has EXEC_FDS entries; descriptors that the request keeps are replaced by
 * -1. */
void handle_request(const struct message *request, int *fds, int fd_count);
/* Receive one request, and pass it to `handle`. Returns false if no request is pending, or the
 * connection is closed. */
bool receive_request(void (*handle)(const struct message *, int *fds, int fd_count));

/* Return the time until the lease ends, or UINT64_MAX without a lease. */
uint64_t lease_left_ns(void);
/* Shorten the lease, so that the sandbox is killed after this time at the latest. */
void limit_lease(uint64_t left_ns);

/* Let the timeouts of all execs end later. */
void extend_timeouts(uint64_t time_ns);
/* The part of the current pause by which a hold has extended the timeouts already. */
extern uint64_t known_pause_ns;

/* Send SIGTERM to all other processes. The supervisor exits when they have all ended. */
void terminate(void);

#endif
