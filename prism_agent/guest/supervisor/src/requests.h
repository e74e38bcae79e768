/* Handles requests of the agent. */
#ifndef PRISM_REQUESTS_H
#define PRISM_REQUESTS_H

#include <stdbool.h>

#include "protocol.h"

/* Time for the programs of a sandbox when the machine shuts down. systemd waits 90 s for them all. */
#define SHUTDOWN_NS 10000000000

/* Handle a request. Descriptors that it keeps are replaced by -1 in `fds`, which has EXEC_FDS places. */
void handle_request(const struct message *request, int *fds, int fd_count);
/* Receive one request for such a function. False: there is no other request, or no connection any more. */
bool receive_request(void (*handle)(const struct message *, int *fds, int fd_count));

/* Return the time until the lease ends, or UINT64_MAX without a lease. */
uint64_t lease_left_ns(void);
/* Let the sandbox be killed after this time at the latest. */
void limit_lease(uint64_t left_ns);

/* Send SIGTERM to all other processes. This process exits after the last of them. */
void terminate(void);

#endif
