/* Makes a virtual machine a complete Linux system for its programs: cgroups, devices, modules, and
 * storage for containers. Functions that return an int return 0, or -1 with
 * errno. */
#ifndef PRISM_VM_LINUX_H
#define PRISM_VM_LINUX_H

#include <stdint.h>

/* The cgroup of all programs. */
extern int programs_directory_fd;

/* Create the cgroup that limits the programs, and enter a namespace in which it is the root. */
int create_cgroups(const char *processes_max);
/* In a child of the supervisor: enter this cgroup, and the mounts of the init system. */
int join_programs(void);
/* Return the number of processes in this cgroup. */
uint64_t count_programs(void);

/* Create the remaining devices and mounts. Call this in the sandbox, after all its other mounts.
 * `modules` is the mount of the kernel's modules. */
int complete_linux(int modules);

#endif
