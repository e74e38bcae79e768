/* Loads modules of the kernel when a program needs them. The kernel then runs this program, outside the
 * sandbox, so an image needs no `modprobe`. The agent puts them on a disk (runtime/vm/modules.py). */
#ifndef PRISM_VM_MODULES_H
#define PRISM_VM_MODULES_H

/* Where that disk is, outside the sandbox. */
#define MODULES "/mounts/modules"

/* Load the modules that have a name or an alias, with those that they need. Returns an exit status. */
int load_modules(const char *name);

#endif
