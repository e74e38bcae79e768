/* What the programs of a hardened sandbox give up: capabilities, new privileges, and resources.
 * The supervisor keeps its own rights, so it can still start programs as any user. */
#ifndef PRISM_RESTRICTIONS_H
#define PRISM_RESTRICTIONS_H

/* The environment variable in which a supervisor gets the text for set_restrictions(). */
#define RESTRICTIONS_VARIABLE "RESTRICTIONS"

/* Read numbers that are separated by spaces: the mask of the dropped capabilities, 1 for no_new_privs
 * or 0, and then the resource, the soft limit and the hard limit of each rlimit. NULL means no
 * restrictions. Returns 0, or -1 with errno. */
int set_restrictions(const char *text);

/* Raise the hard limit of locked memory to that of the programs, if this process may. Call it only in
 * a cgroup that limits the memory. Other hard limits protect the node, and are never raised. */
void allow_locked_memory(void);

/* Check that children of this process can get their limits without privileges. Returns 0, or an exit
 * status after a message. */
int check_restrictions(void);

/* Restrict this process. Call it in the child, before it changes its user. Returns 0 or -1. */
int apply_restrictions(void);

#endif
