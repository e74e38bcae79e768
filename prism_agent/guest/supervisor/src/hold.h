/* Makes the supervisor in gVisor ready for a checkpoint, and lets it go on afterwards.
 *
 * gVisor cannot save sockets and FIFOs of the host, and a resumed sandbox has new ring files. So the
 * supervisor closes all of them, including its connection. Meanwhile it talks to the agent through
 * files in the shared directory (prism_agent/runtime/gvisor/hold.py):
 *
 *   hold              The agent creates it, and then connects. It lists paths, each with a NUL.
 *   held              The answer: an int64_t with 0 or an errno, and a `struct saved_exec` for each
 *                     exec. EINPROGRESS means that some stdin has not reached its program yet.
 *   open              Lines with the name of a process, a tab, and a file that it has open or mapped.
 *                     Then an empty line, and /proc/net/unix.
 *   go                Ends the hold: PAUSED_NS END [HOSTNAME], with the time for which the sandbox
 *                     was frozen before, and an `enum hold_end`.
 *   NUMBER.held-ring  The files of an exec that the supervisor opens at the end.
 *   NUMBER.held-in
 *
 * A saved supervisor meets later agents, so a change needs a new FORMAT in gvisor/image.py. */
#ifndef PRISM_HOLD_H
#define PRISM_HOLD_H

#include <stdbool.h>

enum hold_end {
    /* The agent was killed during the hold. */
    HOLD_ABANDONED = 0,
    /* The hold does not count for the lease: the agent was alive, but could not renew it. */
    HOLD_RELEASED = 1,
    /* A new kernel continues the sandbox, and has no lease yet. */
    HOLD_RESUMED = 2,
    /* The same in another sandbox, which gets its own boot ID. */
    HOLD_COPIED = 3,
};

bool is_hold_requested(void);
/* Close everything of the host, wait for the end of the hold, and open the files of execs again.
 * The caller closes the listening socket before, and creates a new one afterwards. */
void hold(void);

#endif
