/* Reports to programs only as many CPUs as the sandbox's CPU limit allows.
 *
 * `nproc`, Go, Node.js and others ask the kernel on which CPUs they may run (sched_getaffinity),
 * and start that many threads or processes. On a large machine this would be far too many. The
 * reported mask does not affect scheduling: the kernel still runs the sandbox on any CPU. */
#ifndef PRISM_AFFINITY_H
#define PRISM_AFFINITY_H

#include <linux/seccomp.h>
#include <stddef.h>

/* Write the result of a sched_getaffinity call into the memory of the calling process. Returns the
 * size of the result, or 0 to let the kernel handle the call. */
size_t answer_affinity(int listener, const struct seccomp_notif *call);

#endif
