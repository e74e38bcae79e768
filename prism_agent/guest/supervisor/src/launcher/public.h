/* Shows a directory of the node with the rights that every user of the node has there (ADR 45). */
#ifndef PRISM_PUBLIC_H
#define PRISM_PUBLIC_H

/* Cover the idmapped mount at `path` with a read-only overlay of it. Owners and modes stay, but not
 * even root can read, list or execute what the mode denies to other users. The kernel checks this
 * at each access, so it also holds for files that the node gets later.
 *
 * An overlay needs a second layer, and keeps inode numbers only if both are on one file system.
 * `empty` is the mount of an empty directory for this, which is closed; or -1 if the directory is
 * on the node's root file system. Returns 0, or -1 with errno. */
int show_only_public(const char *path, int empty);

#endif
