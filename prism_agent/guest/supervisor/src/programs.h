/* Finds the programs that execs have left running, and the objects that they have left in memory. */
#ifndef PRISM_PROGRAMS_H
#define PRISM_PROGRAMS_H

#include <stdbool.h>

/* Record the names in /dev, before any exec runs. */
void remember_dev(void);
/* Return whether the sandbox has objects of System V IPC, or new files in /dev. */
bool has_objects(void);
/* Return whether the supervisor may have children other than the first processes of execs. */
bool has_orphans(void);
/* Write the output of EXEC_LIST, and exit. Only for a child of the supervisor: a process can block
 * the readers of its arguments. */
_Noreturn void list_processes(void);
/* The same for EXEC_LIST with an argument. */
_Noreturn void list_directory(const char *path);

#endif
