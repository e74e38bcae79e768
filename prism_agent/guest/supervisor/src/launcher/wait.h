/* Runs on the host: waits until the agent has a sandbox to start, and then starts it.
 *
 *   prism-supervisor wait SOCKET FIRST_ID
 *
 * The steps that take long and are the same for every sandbox are done in advance. FIRST_ID is the
 * host's id of the sandbox's root. The process then creates the sandbox (create.h), whose namespaces
 * exist already.
 *
 * The agent sends one packet of strings, each followed by a NUL byte: the settings of create.h or jail.h.
 * The descriptors of the packet get the numbers from 4 on, in their order. The first one is the log. */
#ifndef PRISM_WAIT_H
#define PRISM_WAIT_H

#define LAUNCH_FIRST_FD 4
/* The maximum number of descriptors that the kernel passes in one message. Each layer of an image
 * needs one. */
#define LAUNCH_FDS_MAX 253

int wait_to_launch(int argc, char **argv);

#endif
