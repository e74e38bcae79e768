/* Covers what the /proc of a sandbox would tell about its node, and about other sandboxes: their disks,
 * locks and cgroups, and the counters of the machine. The covers are in the directory /proc of the lowest
 * layer (runtime/system_view.py). */
#ifndef PRISM_PROC_COVERS_H
#define PRISM_PROC_COVERS_H

/* `proc` is a descriptor of the attached file system. Returns 0 or an exit status. */
int cover_node_files(int proc);

#endif
