/* Signals and reaps the processes of execs. */
#ifndef PRISM_PROCESSES_H
#define PRISM_PROCESSES_H

#include "state.h"

/* Send a signal to every process in the session of an exec. SIGKILL also reaches those that left it, if
 * the supervisor sees them leave (calls/groups.h). */
void signal_exec(struct exec *exec, int signal);
/* After TERMINATE, send SIGHUP to the execs with a terminal, once all remaining processes ignore
 * SIGTERM, as interactive shells do. A shell passes SIGHUP on to its jobs, so the jobs first get
 * time to handle SIGTERM. Returns whether to call this function again later. */
bool hang_up_terminals(void);
/* Reap all ended children, and record how execs ended. After TERMINATE, the supervisor exits when
 * no child is left. */
void reap_children(void);

#endif
