/* Signals and reaps the processes of execs. */
#ifndef PRISM_PROCESSES_H
#define PRISM_PROCESSES_H

#include "state.h"

/* Send a signal to every process in the session of an exec. SIGKILL also reaches those that left it, if
 * the supervisor sees them leave (calls/groups.h). */
void signal_exec(struct exec *exec, int signal);
/* After TERMINATE: send SIGHUP to the execs with a terminal, once only processes are left that ignore
 * SIGTERM, as interactive shells do. A shell passes SIGHUP on to its jobs, so these come first.
 * Returns whether to call this again later. */
bool hang_up_terminals(void);
/* Reap all ended children, and record how execs ended. After TERMINATE this exits with the last
 * child. */
void reap_children(void);

#endif
