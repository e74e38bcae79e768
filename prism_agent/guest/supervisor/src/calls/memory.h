/* Reports the sandbox's memory size to programs.
 *
 * `sort`, `xz`, `busybox free`, Python and others call sysinfo(), and size their buffers by the
 * result. The kernel would report the node's memory, load and number of processes. */
#ifndef PRISM_MEMORY_H
#define PRISM_MEMORY_H

#include <linux/seccomp.h>

/* Handle a call of sysinfo(). Returns 0 or an errno. */
int answer_sysinfo(int listener, const struct seccomp_notif *call);

#endif
