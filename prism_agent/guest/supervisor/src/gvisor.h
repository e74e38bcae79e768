/* Protects the supervisor in gVisor, where programs can run as the same root as the supervisor. In other
 * sandboxes the host's kernel does this. */
#ifndef PRISM_GVISOR_H
#define PRISM_GVISOR_H

/* Hide the files of the supervisor, and ignore signals to it. The working directory must be the shared
 * directory, which stays accessible in this way only. Returns 0 or -1. */
int protect_in_gvisor(const char *shared_directory);

/* Block all signals, because gVisor does not discard those that PID 1 does not handle. It limits the
 * queue of each process, so blocked signals take nothing from other processes. */
void block_signals_in_gvisor(void);

#endif
