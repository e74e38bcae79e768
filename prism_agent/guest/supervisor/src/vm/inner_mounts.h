/* Mounts a file system over a directory without hiding the mounts inside it, such as volumes. */
#ifndef PRISM_VM_INNER_MOUNTS_H
#define PRISM_VM_INNER_MOUNTS_H

/* Repeat the mounts below the directory `covered` at the same paths below `cover`, the mount that
 * now covers it. Missing mount points are created. Returns 0, or -1 with errno if one of them fails.
 * The others are still repeated then. */
int repeat_inner_mounts(int covered, int cover);

#endif
