/* Tells programs how much memory the sandbox has.
 *
 * `sort`, `xz`, `busybox free`, Python and others ask the kernel (sysinfo), and plan their buffers by the
 * answer. The kernel would describe the node, also its load and its number of processes. */
#ifndef PRISM_MEMORY_H
#define PRISM_MEMORY_H

#include <linux/seccomp.h>

/* Answer a call of sysinfo. Returns 0 or an errno. */
int answer_sysinfo(int listener, const struct seccomp_notif *call);

#endif
