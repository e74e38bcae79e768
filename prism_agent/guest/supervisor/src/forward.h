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
 * for complete data. A length above FRAME_BYTES_MAX aborts the connection too. The supervisor sends one
 * after the last data of a port that has failed, such as the response of a program that closes its
 * socket without reading the request.
 *
 * With FORWARD_LISTEN, the supervisor listens on the port until the agent closes its socket, and sends
 * only the status. With FORWARD_ACCEPT, it takes the next connection of that listener instead of
 * connecting. The status comes when there is one.
 *
 * All connections are handled in this process. A process for each of them would use about twenty of
 * the threads that gVisor's kernel may have. */
#ifndef PRISM_FORWARD_H
#define PRISM_FORWARD_H

#include <stdint.h>

#include "protocol.h"

/* Start the connection that a REQUEST_FORWARD asks for. Returns 0 or an errno. */
int start_forward(const struct message *request);
/* Like start_forward(), for a socket that is already connected. On success, the forward owns the
 * socket, and `*fd` is set to -1. */
int forward_socket(int *fd, int64_t port);
/* A connection from another sandbox to a virtual machine has a forward at each end of the VM's
 * channel, and no status byte. This function starts the forward in the guest. It connects to
 * `address`, so that other sandboxes cannot reach programs that listen only on loopback. If the
 * connection is refused, it tries `next_address`, unless that is 0. */
int forward_from_peer(int *fd, int64_t port, uint32_t address, uint32_t next_address);
/* Start the forward in the bridge, with the accepted connection in place of a port. On success, the
 * forward owns both descriptors. */
int forward_accepted(int framed, int accepted);
/* Reset all connections, and close all listeners. */
void abort_forwards(void);
/* Handle epoll events of a forward's socket; see SOURCE_FORWARD for the index. */
void handle_forward_event(uint32_t index, uint32_t events);

#endif
