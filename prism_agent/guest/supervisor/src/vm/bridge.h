/* Runs on the host without privileges, as the first process in the jail of a virtual machine
 * (../launcher/jail.h).
 *
 *   prism-supervisor supervise bridge [PEERS:]CONTROL,STREAMS,CHANNEL,STATUS,SAVING,CONSOLE - ID
 *
 * The names stand for descriptors. PEERS gets the connections of a private network, to all ports.
 *
 * To the agent, the bridge is the supervisor of the sandbox. It forwards requests to the supervisor
 * in the machine, and writes the output that comes back into the ring files. It enforces the lease
 * itself, and tells the guest when a timeout expires. When it exits, the kernel kills QEMU.
 *
 * SIGTERM stops the programs gracefully. SIGINT kills them. In both cases the guest then syncs its
 * disk. */
#ifndef PRISM_VM_BRIDGE_H
#define PRISM_VM_BRIDGE_H

/* Returns an exit status. */
int run_bridge(const char *descriptors);

#endif
