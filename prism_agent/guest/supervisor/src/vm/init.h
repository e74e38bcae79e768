/* Lets an init system, such as systemd, be process 1 for the programs of a virtual machine.
 *
 * The init system is an ordinary exec, with new PID and mount namespaces. Execs and file calls that
 * start while it runs join these namespaces. The supervisor stays outside. Other runtimes never
 * have an init system. */
#ifndef PRISM_VM_INIT_H
#define PRISM_VM_INIT_H

#include <stdbool.h>
#include <sys/types.h>

/* Return whether a command starts an init system. Always false if one is already running. */
bool starts_init(char **argv);
/* Like fork(), for such a command. `console` is its terminal, or -1. `environment` must have space
 * for one more variable. */
pid_t fork_init(int console, char **environment);
/* In each other child: use the mounts of the init system, if one runs. Returns 0 or -1. */
int join_init(void);
/* Return the pid of a child as the other programs of the sandbox see it. */
pid_t pid_for_programs(pid_t pid);

/* Ask the init system to stop its services and to end. Returns false if none runs. */
bool stop_init(void);
bool is_init(pid_t pid);
/* Note that the init system has ended, and return the status for its exec. */
int end_init(int status);

#endif
