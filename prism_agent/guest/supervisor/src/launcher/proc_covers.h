/* Masks the files in a sandbox's /proc that would reveal information about the node and other
 * sandboxes: their disks, locks and cgroups, and the counters of the machine. The replacement files
 * are in the directory /proc of the lowest layer (runtime/namespaces/system_view.py). */
#ifndef PRISM_PROC_COVERS_H
#define PRISM_PROC_COVERS_H

/* `proc` is a descriptor of the attached file system. Returns 0 or an exit status. */
int cover_node_files(int proc);

#endif
