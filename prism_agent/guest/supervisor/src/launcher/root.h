/* Mounts the root file system of a sandbox, in the current mount namespace. It consists of trees. Each
 * tree is an overlay of read-only layers, with a directory of the sandbox's own disk on top. */
#ifndef PRISM_ROOT_H
#define PRISM_ROOT_H

#include <stdbool.h>
#include <sys/types.h>

#include "detached.h"

/* The directory in which the file systems are assembled. A tmpfs that only this process sees is
 * mounted over it. */
#define STAGE "/tmp"
#define ROOT STAGE "/root"

/* A value in place of a user namespace: file ids are not mapped, and the process is the real root
 * of its kernel. */
#define IDS_AS_THEY_ARE (-2)

/* Add a tree at a path of the sandbox, "/" first; and a layer to the last tree, topmost first. Both
 * return 0, or -1 with errno. */
int add_tree(const char *path);
int add_layer(int mount_fd);

/* Show the one layer of the last tree as public.h describes it. `empty` is the path of an empty
 * directory, or "" in place of -1. Only for idmapped layers. Returns as add_layer(). */
int make_tree_public(const char *empty);

/* Add a layer of a snapshot, topmost first, before the first tree. It has a directory for each tree, which
 * lies between the disk and the layers of this tree (layer_format.py). Returns as add_layer(). */
int add_snapshot_layer(int mount_fd);

/* Mount all trees at ROOT. `users` is the sandbox's user namespace, `owner` its root on the host, and
 * `disk` the mount of its disk. If `users` is -1, files are used with the ids that they have. Returns 0
 * or an exit status. From then on the process accesses files as `owner`. */
int mount_root(int users, uid_t owner, int disk);

/* Open a directory on the disk of mount_root() with open_below(), or return -1. */
int open_on_disk(const char *path);

/* Open the directory at a path of the sandbox, to use it as a mount point; or return -1. If there
 * is anything else at the path, such as a link, it is replaced by an empty directory. */
int open_mount_point(const char *path);

/* Like clone_mount(), for a path in the lowest layer of the root file system. That layer is not
 * part of the image. */
int clone_lowest(const char *path);
int make_directory(const char *path);

/* Whether make_root_read_only() does anything. Set it before mount_root(). */
extern bool has_read_only_root;
/* Make the overlays read-only, but not the mounts on them. Call it when all mount points exist.
 * Returns 0 or an exit status. */
int make_root_read_only(void);

#endif
