/* Reads the sandbox's own cgroup, which is mounted at /sys/fs/cgroup inside the sandbox. */
#ifndef PRISM_CGROUP_VIEW_H
#define PRISM_CGROUP_VIEW_H

#include <stdint.h>

struct memory_view {
    int64_t total, used; /* bytes; `total` is the limit, or the machine's memory */
    int64_t anonymous, file, mapped, shared, dirty;
    int64_t inactive_anonymous, active_anonymous, inactive_file, active_file;
    int64_t unevictable, reclaimable_slab, unreclaimable_slab;
};

struct memory_view read_memory(void);

/* Return the CPU limit in whole CPUs, rounded up, but at most the number of CPUs of the machine. */
int count_cpus(void);

/* Read the CPU time of all processes so far, in hundredths of a second. */
void read_cpu_time(int64_t *user, int64_t *system);

/* Open the file for count_oom_kills(). It stays open, because opening it needs memory. */
void open_oom_kills(void);
/* Return how often the kernel killed a process of the sandbox for lack of memory. */
int64_t count_oom_kills(void);

/* Return a number from the pids controller; -1 without it or without a limit. `name` is "max" or
 * "current". */
int64_t read_pids(const char *name);

#endif
