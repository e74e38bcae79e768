/* Tells programs that they can use as many CPUs as the sandbox's CPU limit allows.
 *
 * `nproc`, Go, Node.js and others ask the kernel on which CPUs they may run (sched_getaffinity), and
 * start that many threads or processes. On a large machine this would be far too many. The answer
 * changes nothing else: the kernel still runs the sandbox on all CPUs, wherever there is time. */
#ifndef PRISM_AFFINITY_H
#define PRISM_AFFINITY_H

#include <linux/seccomp.h>
#include <stddef.h>

/* Write the answer to a call of sched_getaffinity into the memory of the process that asks. Returns its
 * size, or 0 to let the kernel answer. */
size_t answer_affinity(int listener, const struct seccomp_notif *call);

#endif
