/* Forwards connections between the agent and ports inside the sandbox.
 *
 * In gVisor the sandbox's loopback belongs to its own kernel, so the host cannot connect to it.
 * Instead the agent listens on the socket NUMBER.port in the shared directory, and removes the name
 * again. The supervisor connects to that socket and to the port, and copies bytes between them.
 *
 * On the agent's socket the supervisor first sends one byte: 0, or the errno if the port could not
 * be connected to. Then both sides send frames: a length of 4 bytes, and that many bytes of data.
 * Length 0 means that this side sends no more data. If a socket is closed without such a frame, the
 * connection was aborted, and the other socket is reset too: the peer must not mistake partial data
 * for complete data.
 *
 * All connections are handled in this process. A process for each of them would use about twenty of
 * the threads that gVisor's kernel may have. */
#ifndef PRISM_FORWARD_H
#define PRISM_FORWARD_H

#include <stdint.h>

#include "protocol.h"

/* Start the connection that a REQUEST_FORWARD asks for. Returns 0 or an errno. */
int start_forward(const struct message *request);
/* Do the same for a socket that is connected already. After a success `fd` is -1: the forward has it. */
int forward_socket(int *fd, int64_t port);
/* Connections from other sandboxes to a virtual machine have a forward at each end of its channel, and no status
 * byte. In the guest, this one connects to `address`, so they do not reach what listens only on loopback.
 * If that is refused, it tries `next_address`, unless that is 0. */
int forward_from_peer(int *fd, int64_t port, uint32_t address, uint32_t next_address);
/* In the bridge, this one has the accepted connection as its port. After a success, it has both descriptors. */
int forward_accepted(int framed, int accepted);
/* Handle epoll events of a forward's socket; see SOURCE_FORWARD for the index. */
void handle_forward_event(uint32_t index, uint32_t events);

#endif
