#define _GNU_SOURCE
#include "root.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/capability.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>
#include <sys/fsuid.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "inside.h"
#include "launch.h"
#include "public.h"

#define LAYERS_MAX 256
#define TREES_MAX 8
/* Like SNAPSHOT_LAYERS_MAX in prism_contract/limits.py. */
#define SNAPSHOT_LAYERS_MAX 16
/* The kernel reads the options of a mount from one page. */
#define OPTIONS_MAX 4096
/* Like SPARE_FILES in disks/disk.py. */
#define SPARE_FILES 4
/* Like _DATABASES_MAX in snapshots/layer_format.py. */
#define DATABASES_MAX 64

static struct tree {
    const char *path;
    int first_layer, layer_count; /* in `layers` */
    int mount_fd;                 /* for make_root_read_only(), or -1 */
    bool is_public;               /* see make_tree_public() */
    int empty;                    /* for show_only_public() */
} trees[TREES_MAX];
static int layers[LAYERS_MAX], tree_count, layer_count;
/* The first layers are those of a snapshot. */
static int snapshot_count;

bool has_read_only_root;

int add_tree(const char *path)
{
    errno = E2BIG;
    if (tree_count == TREES_MAX)
        return -1;
    trees[tree_count++] = (struct tree){path, layer_count, 0, -1, false, -1};
    return 0;
}

int add_layer(int mount_fd)
{
    if (mount_fd < 0)
        return -1;
    errno = E2BIG;
    if (layer_count == LAYERS_MAX || tree_count == 0)
        return -1;
    trees[tree_count - 1].layer_count++;
    layers[layer_count++] = mount_fd;
    return 0;
}

int make_tree_public(const char *empty)
{
    errno = EINVAL;
    if (tree_count == 0 || trees[tree_count - 1].layer_count != 1)
        return -1;
    struct tree *tree = &trees[tree_count - 1];
    tree->is_public = true;
    tree->empty = empty[0] ? clone_mount(empty) : -1;
    return empty[0] && tree->empty < 0 ? -1 : 0;
}

int add_snapshot_layer(int mount_fd)
{
    errno = E2BIG;
    if (tree_count > 0 || snapshot_count == SNAPSHOT_LAYERS_MAX)
        return -1;
    snapshot_count++;
    layers[layer_count++] = mount_fd;
    return 0;
}

/* Open a path in a layer of the snapshot, or return -1. Another node may have put links there. */
static int open_in_snapshot(int layer, int tree, const char *name)
{
    char path[32];
    snprintf(path, sizeof path, STAGE "/%d", layer);
    int top = open(path, O_PATH | O_DIRECTORY | O_CLOEXEC);
    snprintf(path, sizeof path, "%d/%s", tree, name);
    int found = open_below(top, path, O_PATH);
    close(top);
    return found;
}

int clone_lowest(const char *path)
{
    char copy[PATH_MAX];
    int lowest = trees[0].first_layer + trees[0].layer_count - 1;
    snprintf(copy, sizeof copy, STAGE "/%d%s", lowest, path);
    return clone_mount(copy);
}

int open_mount_point(const char *path)
{
    int root = open(ROOT, O_PATH | O_DIRECTORY | O_CLOEXEC), flags = O_PATH | O_DIRECTORY | O_NOFOLLOW;
    char above[512];
    if (root < 0 || path[1] == 0 || snprintf(above, sizeof above, ".%s", path) >= (int)sizeof above)
        return root;
    char *name = strrchr(above, '/');
    *name++ = 0;
    int parent = open_inside(root, above, O_PATH | O_DIRECTORY);
    close(root);
    int found = openat(parent, name, flags | O_CLOEXEC);
    if (found < 0 && (unlinkat(parent, name, 0) == 0 || errno == ENOENT) &&
        mkdirat(parent, name, 0755) == 0)
        found = openat(parent, name, flags | O_CLOEXEC);
    int error = errno;
    close(parent);
    errno = error;
    return found;
}

int open_on_disk(const char *path)
{
    int disk = open(STAGE "/disk", O_PATH | O_DIRECTORY | O_CLOEXEC);
    int found = open_below(disk, path, O_PATH | O_DIRECTORY);
    close(disk);
    return found;
}

/* Only the host's root can use the extended attributes with which overlayfs normally marks its
 * files. The kernel needs these attributes to rename a directory of a layer, because it records the
 * old path in them (snapshots/merging.py). */
static const char *attributes = ",redirect_dir=on";

/* Mount the overlay of one tree. With `xino`, all its files have the same device number, even if
 * its layers are on different file systems; otherwise `tar` and `du` would treat them as other file
 * systems. `metacopy`, which some kernels enable by default, is turned off, because it would let
 * attributes on the disk select the data of a file. `saved` has the tree's directories in the
 * layers of the snapshot. */
static int mount_overlay(const struct tree *tree, int upper, int work, const int *saved)
{
    char options[OPTIONS_MAX], path[64];
    /* Only with an index do hard links in a layer stay linked when one of them is written. An index
     * needs file handles, which a public layer lacks. So there such links are on the disk from the
     * start (snapshots/filling.py). */
    int links = snapshot_count > 0 && !tree->is_public ? open_in_snapshot(0, (int)(tree - trees), "links") : -1;
    int length = snprintf(options, sizeof options, "upperdir=/proc/self/fd/%d,workdir=/proc/self/fd/%d,"
                          "xino=on,metacopy=off,index=%s%s,lowerdir=", upper, work, links < 0 ? "off" : "on",
                          attributes);
    if (links >= 0)
        close(links);
    for (int i = 0; i < snapshot_count; i++)
        length += snprintf(options + length, OPTIONS_MAX - (size_t)length, "/proc/self/fd/%d:", saved[i]);
    for (int i = 0; i < tree->layer_count && length < OPTIONS_MAX; i++)
        length += snprintf(options + length, OPTIONS_MAX - (size_t)length, "%s" STAGE "/%d",
                           i ? ":" : "", tree->first_layer + i);
    errno = E2BIG;
    if (length >= OPTIONS_MAX)
        return -1;
    int target = open_mount_point(tree->path);
    if (target < 0)
        /* Root in the sandbox has removed the directory above. */
        return tree == trees ? -1 : 0;
    snprintf(path, sizeof path, "/proc/self/fd/%d", target);
    int result = mount("overlay", path, "overlay", MS_NODEV, options);
    close(target);
    return result;
}

/* Copy the databases of a snapshot to the disk, by opening them for writing. A reader that maps a
 * file of a layer would never see later writes. Errors are ignored: an earlier run
 * may have removed the file, and a program that opens it for writing gets any other error too. */
static void copy_up_databases(int number)
{
    char name[32], path[PATH_MAX];
    int list = open_in_snapshot(0, number, "."), top = open_mount_point(trees[number].path);
    for (int i = 0; i < DATABASES_MAX; i++) {
        snprintf(name, sizeof name, "database-%d", i);
        ssize_t length = readlinkat(list, name, path, sizeof path - 1);
        if (length < 0)
            break;
        path[length] = 0;
        close(open_below(top, path, O_WRONLY | O_NONBLOCK));
    }
    close(list);
    close(top);
}

/* Create or remove the spare files of the disk, which keep some inodes free. */
static void set_spare_files(bool present)
{
    int spare = open_on_disk("spare");
    for (char name[] = "0"; name[0] < '0' + SPARE_FILES; name[0]++)
        if ((present ? mknodat(spare, name, S_IFREG | 0600, 0) : unlinkat(spare, name, 0)) != 0 && errno != EEXIST)
            break;
    close(spare);
}

/* Restrict the layer of a public tree. Returns 0, or -1 with errno. */
static int restrict_layer(struct tree *tree, int work)
{
    char path[32];
    /* Release 0.1.0 kept changes of linked files in an index. They would be lost without it. */
    if (tree->is_public && unlinkat(work, "index", AT_REMOVEDIR) != 0 && errno == ENOTEMPTY)
        tree->is_public = false;
    snprintf(path, sizeof path, STAGE "/%d", tree->first_layer);
    return tree->is_public ? show_only_public(path, tree->empty) : 0;
}

/* Mount the overlay of one tree, even if code of an earlier run has used up all inodes (the kernel
 * creates some files when it mounts an overlay). Returns 0 or an exit status. */
static int mount_tree(int number)
{
    char upper_path[32], work_path[32];
    int upper, work, saved[SNAPSHOT_LAYERS_MAX];
    snprintf(upper_path, sizeof upper_path, "%d/upper", number);
    snprintf(work_path, sizeof work_path, "%d/work", number);
    if ((upper = open_on_disk(upper_path)) < 0 || (work = open_on_disk(work_path)) < 0)
        return launch_failed("the sandbox's disk is damaged");
    for (int i = 0; i < snapshot_count; i++)
        if ((saved[i] = open_in_snapshot(i, number, "upper")) < 0)
            return launch_failed("a layer of the snapshot is damaged");
    if (restrict_layer(&trees[number], work) != 0)
        return launch_failed("restrict a system directory of the node to its public files");
    int result = mount_overlay(&trees[number], upper, work, saved), error = errno;
    if (result != 0 && error == ENOSPC) {
        set_spare_files(false);
        result = mount_overlay(&trees[number], upper, work, saved);
        error = errno;
        set_spare_files(true);
    }
    if (result == 0 && has_read_only_root)
        trees[number].mount_fd = open_mount_point(trees[number].path);
    if (result == 0 && snapshot_count > 0)
        copy_up_databases(number);
    close(upper);
    close(work);
    for (int i = 0; i < snapshot_count; i++)
        close(saved[i]);
    errno = error;
    return result != 0 ? launch_failed("mount the root file system (overlay; Linux 5.19 or later)") : 0;
}

int make_root_read_only(void)
{
    struct mount_attr read_only = {.attr_set = MOUNT_ATTR_RDONLY};
    for (struct tree *tree = trees; has_read_only_root && tree < trees + tree_count; tree++) {
        /* Only "/" is always mounted (mount_overlay()). */
        if (tree->mount_fd < 0 && tree != trees)
            continue;
        if (mount_setattr(tree->mount_fd, "", AT_EMPTY_PATH, &read_only, sizeof read_only) != 0)
            return launch_failed("make the root file system read-only");
        close(tree->mount_fd);
    }
    return 0;
}

int make_directory(const char *path)
{
    return mkdir(path, 0755);
}

/* Access files as the sandbox's root, and keep all capabilities. The overlays store these
 * credentials, and use them to write to the disk, on which the host's root has no id. */
static int use_files_as(uid_t owner)
{
    struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3, 0};
    struct __user_cap_data_struct data[_LINUX_CAPABILITY_U32S_3];
    setfsgid(owner);
    setfsuid(owner);
    if (syscall(SYS_capget, &header, data) != 0)
        return -1;
    for (int i = 0; i < _LINUX_CAPABILITY_U32S_3; i++)
        data[i].effective = data[i].permitted;
    return syscall(SYS_capset, &header, data) != 0 ? -1 : 0;
}

int mount_root(int users, uid_t owner, int disk)
{
    char path[64];
    if (mount(NULL, "/", NULL, MS_REC | MS_PRIVATE, NULL) != 0 ||
        mount("prism", STAGE, "tmpfs", MS_NOSUID | MS_NODEV, "size=1m,mode=0755") != 0 ||
        make_directory(ROOT) != 0 || make_directory(STAGE "/disk") != 0)
        return launch_failed(STAGE);
    if (users == -1)
        attributes = ",userxattr";
    for (int i = 0; i < layer_count; i++) {
        snprintf(path, sizeof path, STAGE "/%d", i);
        if (map_ids(layers[i], users, true) != 0)
            return launch_failed("map the user ids of an image's files: the file system with the "
                                 "image does not support idmapped mounts");
        if (make_directory(path) != 0 || attach(layers[i], AT_FDCWD, path) != 0)
            return launch_failed("mount a layer of the image");
    }
    if (map_ids(disk, users, false) != 0 || attach(disk, AT_FDCWD, STAGE "/disk") != 0)
        return launch_failed("mount the sandbox's disk");
    if (use_files_as(owner) != 0)
        return launch_failed("change the user for files");
    for (int i = 0; i < tree_count; i++)
        if (mount_tree(i) != 0)
            return 1;
    return 0;
}
