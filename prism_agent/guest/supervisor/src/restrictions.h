/* What the programs of a hardened sandbox give up: capabilities, new privileges, and resources.
 * The supervisor keeps its own rights, so it can still start programs as any user. */
#ifndef PRISM_RESTRICTIONS_H
#define PRISM_RESTRICTIONS_H

#include <stdbool.h>

/* The environment variable in which a supervisor gets the text for set_restrictions(). */
#define RESTRICTIONS_VARIABLE "RESTRICTIONS"

/* Read numbers that are separated by spaces: the mask of the dropped capabilities, 1 for no_new_privs
 * or 0, and then the resource, the soft limit, the hard limit and `Ulimit.or_less` of each rlimit.
 * NULL means no restrictions. Returns 0, or -1 with errno. */
int set_restrictions(const char *text);

/* Raise the hard limits of locked memory and of processes to those of the programs, if this process may.
 * Call it only in a cgroup that limits both. Other hard limits protect the node. */
void allow_counted_resources(void);

/* Check that children of this process can get their limits without privileges. `counts_by_rlimit`:
 * no cgroup limits the processes of the sandbox. Returns 0, or an exit status after a message. */
int check_restrictions(bool counts_by_rlimit);

/* Restrict this process. Call it in the child, before it changes its user. Returns 0 or -1. */
int apply_restrictions(void);

#endif
