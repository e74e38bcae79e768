/* Lets an init system, such as systemd, be process 1 for the programs of a virtual machine (docs/adr/0168).
 *
 * It is an ordinary exec, with new namespaces for processes and mounts. Execs and file calls that begin while
 * it runs are in these too. The supervisor stays outside. In other runtimes, there never is an init system. */
#ifndef PRISM_VM_INIT_H
#define PRISM_VM_INIT_H

#include <stdbool.h>
#include <sys/types.h>

/* Return whether a command starts an init system, while none runs. */
bool starts_init(char **argv);
/* Like fork(), for such a command. `console` is its terminal, or -1. `environment` needs room for one more. */
pid_t fork_init(int console, char **environment);
/* In each other child: use the mounts of the init system, if one runs. Returns 0 or -1. */
int join_init(void);
/* Return the number that a child has for the programs beside it. */
pid_t pid_for_programs(pid_t pid);

/* Ask the init system to stop its services and to end. Returns false if none runs. */
bool stop_init(void);
bool is_init(pid_t pid);
/* Note that the init system has ended, and return the status for its exec. */
int end_init(int status);

#endif
