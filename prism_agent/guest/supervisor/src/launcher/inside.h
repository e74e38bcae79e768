/* Opens paths of a sandbox without leaving its root directory. */
#ifndef PRISM_INSIDE_H
#define PRISM_INSIDE_H

/* Open a path below a directory. No link is followed, and ".." does not lead out of the directory.
 * All paths on a disk are opened with this function: another node may have written it. */
int open_below(int directory, const char *name, int flags);
/* Like open_below(), for a direct subdirectory. Create it if it is missing. */
int open_or_make(int parent, const char *name);

/* Open a path below `root`, the descriptor of a sandbox's root directory. Neither links nor ".."
 * can lead out of this directory, even if code changes the path at the same time. The magic links
 * of /proc, which can lead anywhere, are refused. Returns a descriptor, or -1 with errno. */
int open_inside(int root, const char *path, int flags);

#endif
