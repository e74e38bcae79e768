/* Loads kernel modules on demand. The kernel runs this program outside the sandbox, so an image
 * needs no `modprobe`. The agent puts the modules on a disk (runtime/vm/modules.py). */
#ifndef PRISM_VM_MODULES_H
#define PRISM_VM_MODULES_H

/* The mount point of that disk, outside the sandbox. */
#define MODULES "/mounts/modules"

/* Load the modules that have a name or an alias, with their dependencies. Returns an exit
 * status. */
int load_modules(const char *name);

#endif
