#define _GNU_SOURCE
#include "volumes.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/magic.h>
#include <stdio.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/vfs.h>
#include <unistd.h>

#include "fill.h"
#include "images.h"
#include "inside.h"
#include "kernel_files.h"
#include "launch.h"
#include "root.h"

/* VOLUMES_PER_SANDBOX_MAX and MOUNTS_MAX in prism_contract/limits.py, the files with secrets, the
 * mounts that sandboxes/writable_mounts.py adds, and the libraries of devices: a GPU has about 50. */
#define VOLUMES_MAX (16 + 64 + 1 + 33 + 256)
#define MODE_NEW 0755
#define MODE_BITS 07777
/* The temporary name of a directory on the sandbox's disk, until all mounts are complete. So after
 * an interrupted start, the directory still counts as new: it is filled, and not yet sealed. */
#define NEW_NAME "%s.new"
/* A marker directory on the sandbox's disk. It records that a start with a read-only volume has
 * completed. Since then, programs may have put their own files at the path of that volume, by
 * renaming a directory above it. */
#define HAS_READ "reader"
/* The directory at which hold_directories() creates its mounts. The same as in ../gvisor.c. */
#define HELD "/dev/.held"

static struct volume {
    const char *path;
    const char *own; /* name of a directory on the sandbox's disk, or NULL */
    const char *subpath; /* the part of a mounted image, or NULL */
    int image_number;    /* of that image */
    struct {
        unsigned long long bytes; /* 0 if this is no tmpfs */
        unsigned mode, user, group;
        int is_executable;
    } tmpfs;
    int mount_fd;
    int image; /* the directory from which it is filled, or -1 */
    bool read_only, is_sealed, is_filled, is_file, is_new;
    /* Files of the host keep the host's ids, and belong to `nobody` in the sandbox. */
    bool of_host;
    unsigned long long mount_id; /* set once it is mounted */
} volumes[VOLUMES_MAX];
static int volume_count;
static int fill_locks = -1;
static int own_directories = -1; /* The parent of the mounted directories on the sandbox's disk. */
static bool is_new_reader;

void set_fill_locks(int fd)
{
    fill_locks = fd;
}

int add_volume(int mount_fd, bool read_only)
{
    errno = E2BIG;
    if (volume_count == VOLUMES_MAX)
        return -1;
    volumes[volume_count++] = (struct volume){.mount_fd = mount_fd, .read_only = read_only};
    return 0;
}

int add_own(const char *name, bool is_sealed, bool is_file)
{
    if (add_volume(-1, is_sealed) != 0)
        return -1;
    volumes[volume_count - 1].own = name;
    volumes[volume_count - 1].is_sealed = is_sealed;
    volumes[volume_count - 1].is_file = is_file;
    return 0;
}

int add_tmpfs(const char *text)
{
    int read_only = 0;
    if (add_volume(-1, false) != 0)
        return -1;
    struct volume *volume = &volumes[volume_count - 1];
    int count = sscanf(text, "%llu %o %u %u %d %d", &volume->tmpfs.bytes, &volume->tmpfs.mode, &volume->tmpfs.user,
                       &volume->tmpfs.group, &volume->tmpfs.is_executable, &read_only);
    volume->read_only = read_only;
    errno = EINVAL;
    return count == 6 && volume->tmpfs.bytes > 0 ? 0 : -1;
}

int add_image(const char *subpath)
{
    int number = begin_image(subpath);
    if (number < 0 || add_volume(-1, true) != 0)
        return -1;
    volumes[volume_count - 1].subpath = subpath;
    volumes[volume_count - 1].image_number = number;
    return 0;
}

int add_host_file(const char *host_path)
{
    struct mount_attr attributes = {.attr_set = MOUNT_ATTR_RDONLY | MOUNT_ATTR_NOSUID | MOUNT_ATTR_NODEV};
    int copy = clone_mount(host_path);
    if (copy < 0 || mount_setattr(copy, "", AT_EMPTY_PATH, &attributes, sizeof attributes) != 0 ||
        add_volume(copy, true) != 0)
        return -1;
    volumes[volume_count - 1].of_host = true;
    return 0;
}

int set_volume_path(const char *path, bool is_filled)
{
    errno = EINVAL;
    if (volume_count == 0 || path[0] != '/')
        return -1;
    volumes[volume_count - 1].path = path;
    volumes[volume_count - 1].is_filled = is_filled;
    return 0;
}

static int open_own_directories(void)
{
    char name[NAME_MAX];
    for (struct volume *volume = volumes; volume < volumes + volume_count; volume++) {
        if (!volume->own && !(volume->read_only && volume->is_filled))
            continue;
        if (own_directories < 0) {
            int disk = open_on_disk(".");
            if ((own_directories = open_or_make(disk, "mounts")) < 0)
                return launch_failed(volume->path);
            close(disk);
        }
        if (!volume->own) {
            struct stat unused;
            is_new_reader = fstatat(own_directories, HAS_READ, &unused, AT_SYMLINK_NOFOLLOW) != 0;
            volume->is_filled = is_new_reader;
            continue;
        }
        int own = open_below(own_directories, volume->own, O_PATH | O_DIRECTORY);
        snprintf(name, sizeof name, NEW_NAME, volume->own);
        if ((volume->is_new = own < 0 && errno == ENOENT))
            own = open_or_make(own_directories, name);
        if (own < 0 || (!volume->is_file && (volume->mount_fd = clone_opened(own)) < 0))
            return launch_failed(volume->path);
        volume->is_filled &= volume->is_new && !volume->is_file;
        volume->read_only &= !volume->is_new;
        close(own);
    }
    return 0;
}

int open_mounts(int users)
{
    char text[2 * PATH_MAX];
    for (struct volume *volume = volumes; volume < volumes + volume_count; volume++)
        if (volume->subpath && (volume->mount_fd = open_image(volume->image_number, users)) < 0) {
            snprintf(text, sizeof text, "open %s in the image to mount at %s", volume->subpath, volume->path);
            return launch_failed(text);
        }
    return open_own_directories();
}

static int complete_own_directories(void)
{
    char name[NAME_MAX];
    for (struct volume *volume = volumes; volume < volumes + volume_count; volume++) {
        if (!volume->is_new)
            continue;
        snprintf(name, sizeof name, NEW_NAME, volume->own);
        if (renameat(own_directories, name, own_directories, volume->own) != 0)
            return launch_failed(volume->path);
    }
    if (is_new_reader && mkdirat(own_directories, HAS_READ, MODE_NEW) != 0)
        return launch_failed("write to the sandbox's disk");
    close(own_directories);
    return 0;
}

static unsigned long long mount_id_of(int fd)
{
    struct statx status = {0};
    return statx(fd, "", AT_EMPTY_PATH, STATX_MNT_ID, &status) == 0 ? status.stx_mnt_id : 0;
}

/* Return the mounted volume that contains a directory, or NULL. */
static const struct volume *volume_of(int directory)
{
    unsigned long long id = mount_id_of(directory);
    for (int i = 0; i < volume_count; i++)
        if (id != 0 && volumes[i].mount_id == id)
            return &volumes[i];
    return NULL;
}

/* Return whether a mounted volume is read-only or sealed, or has such a mount below it. */
static bool is_protected(const struct volume *volume)
{
    size_t end = strlen(volume->path);
    for (const struct volume *each = volumes; each < volumes + volume_count; each++)
        if ((each->is_sealed || (each->read_only && each->mount_id != 0 && !each->of_host)) &&
            strncmp(each->path, volume->path, end) == 0 && (each->path[end] == 0 || each->path[end] == '/'))
            return true;
    return false;
}

/* Open a directory of the root file system, following links. Refuse a link into a protected volume:
 * an earlier run of the sandbox may have created it, to cover read-only files with a writable
 * mount. */
static int open_in_root(int root, const char *path)
{
    int found = open_inside(root, path, O_PATH | O_DIRECTORY);
    const struct volume *volume = found < 0 ? NULL : volume_of(found);
    if (!volume || strcmp(volume->path, path) == 0 || !is_protected(volume))
        return found;
    close(found);
    errno = EPERM;
    return -1;
}

/* Open one component of a path. `path` leads from the root directory to this component, and
 * `parent` is its parent directory. Links of the image are followed, but links in a volume are not:
 * with such a link, another sandbox could get a volume mounted over the programs of this
 * sandbox. */
static int open_part(int root, int parent, const char *path)
{
    const struct volume *volume = volume_of(parent);
    struct stat status;
    if (!volume)
        return open_in_root(root, path);
    /* The sandbox must not learn which names exist in a directory of the host that it cannot enter. */
    if (volume->of_host && (fstat(parent, &status) != 0 || !(status.st_mode & S_IXOTH))) {
        errno = EACCES;
        return -1;
    }
    return open_below(parent, strrchr(path, '/') + 1, O_PATH | O_DIRECTORY);
}

/* Open a directory below `root`, and create it if it is missing. Neither ".." nor a link leads out of
 * the root directory, also if another sandbox changes a volume in the path meanwhile. Returns -1 with
 * errno if there is something else at the path. */
static int open_directory(int root, const char *path)
{
    char part[PATH_MAX];
    int parent = fcntl(root, F_DUPFD_CLOEXEC, 0);
    for (const char *name = path + 1, *end; parent >= 0 && *name; name = *end ? end + 1 : end) {
        end = strchrnul(name, '/');
        if (snprintf(part, sizeof part, "%.*s", (int)(end - path), path) >= (int)sizeof part) {
            close(parent);
            errno = ENAMETOOLONG;
            return -1;
        }
        int found = open_part(root, parent, part);
        if (found < 0 && errno == ENOENT &&
            (mkdirat(parent, strrchr(part, '/') + 1, MODE_NEW) == 0 || errno == EEXIST))
            found = open_part(root, parent, part);
        int error = errno;
        close(parent);
        errno = error;
        parent = found;
    }
    return parent;
}

/* Open the mount point for a file, and create an empty file there if it is missing. A link at this
 * path is replaced, because an image's link often points to another version of the library. */
static int open_file(int root, const char *path)
{
    char above[PATH_MAX];
    const char *name = strrchr(path, '/') + 1;
    snprintf(above, sizeof above, "%.*s", (int)(name - path), path);
    int directory = open_directory(root, above);
    if (directory < 0)
        return -1;
    int found = open_below(directory, name, O_PATH);
    if (found < 0 && (errno == ENOENT || (errno == ELOOP && unlinkat(directory, name, 0) == 0)) &&
        mknodat(directory, name, S_IFREG | 0644, 0) == 0)
        found = open_below(directory, name, O_PATH);
    int error = errno;
    close(directory);
    errno = error;
    return found;
}

static bool is_directory(int fd)
{
    struct stat status;
    return fstat(fd, &status) == 0 && S_ISDIR(status.st_mode);
}

/* Return whether a volume may cover a directory. A link in the image can lead to the root directory, or to
 * the file systems of the kernel. The supervisor opens files there, and would wait forever for a FIFO that
 * another sandbox has created in the volume. `top` is the path of the sandbox's root directory. */
static bool is_allowed(const char *top, int directory)
{
    static const char *const kept[] = {"/dev", "/proc", "/sys"};
    char link[32], path[PATH_MAX];
    snprintf(link, sizeof link, "/proc/self/fd/%d", directory);
    ssize_t length = readlink(link, path, sizeof path - 1);
    size_t above = strcmp(top, "/") == 0 ? 0 : strlen(top);
    if (length < 0 || (size_t)length <= above)
        return false;
    path[length] = 0;
    for (size_t i = 0; i < sizeof kept / sizeof *kept; i++) {
        size_t end = strlen(kept[i]);
        if (strncmp(path + above, kept[i], end) == 0 && (path[above + end] == 0 || path[above + end] == '/'))
            return false;
    }
    return path[above + 1] != 0;
}

/* Give a new volume the owner and the mode that the image's directory has at its path. So a server that
 * does not run as root can write to it. */
static void take_owner(int mount_fd, int covered, uid_t root_user)
{
    struct stat new, image;
    int directory = openat(mount_fd, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (directory < 0)
        return;
    if (fstat(directory, &new) == 0 && fstat(covered, &image) == 0 && new.st_uid == root_user &&
        new.st_gid == root_user && (new.st_mode & MODE_BITS) == MODE_NEW && is_empty(directory) &&
        (fchown(directory, image.st_uid, image.st_gid) != 0 ||
         fchmod(directory, image.st_mode & MODE_BITS) != 0))
        launch_failed("set the owner of a volume");
    close(directory);
}

static int make_read_only(int mount_fd)
{
    struct mount_attr attributes = {.attr_set = MOUNT_ATTR_RDONLY};
    return mount_setattr(mount_fd, "", AT_EMPTY_PATH, &attributes, sizeof attributes);
}

/* Map the ids of a volume's files to the ids inside the sandbox. Before Linux 6.3, that is
 * impossible for a tmpfs, such as the one that holds secrets. Its files then belong to `nobody`,
 * but all users can read them. */
static int map_volume(const struct volume *volume, int users)
{
    struct statfs system;
    if (map_ids(volume->mount_fd, users, false) == 0)
        return 0;
    int error = errno;
    if (error == EINVAL && volume->read_only && fstatfs(volume->mount_fd, &system) == 0 &&
        system.f_type == TMPFS_MAGIC)
        return 0;
    errno = error;
    return -1;
}

/* Open the directory that the image has at a path, or return -1. A link can lead to another mount. */
static int open_in_image(int root, const char *path)
{
    int directory = open_inside(root, path, O_PATH | O_DIRECTORY);
    if (directory < 0 || mount_id_of(directory) == mount_id_of(root))
        return directory;
    close(directory);
    return -1;
}

static int cover(int mount_fd, int covered)
{
    return move_mount(mount_fd, "", covered, "", MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH);
}

/* Mount a regular file on itself, if there is one at the path. */
static int mount_own_file(const char *top, int root, struct volume *volume)
{
    struct stat status;
    int result = 0, file = open_inside(root, volume->path, O_PATH);
    if (file < 0)
        return 0;
    if (fstat(file, &status) == 0 && S_ISREG(status.st_mode) && is_allowed(top, file)) {
        volume->mount_fd = clone_opened(file);
        volume->mount_id = mount_id_of(volume->mount_fd);
        result = volume->mount_fd < 0 ? -1 : cover(volume->mount_fd, file);
    }
    close(file);
    return result;
}

/* After an error the process ends, so nothing is closed then. */
static int mount_volume(const char *top, int root, struct volume *volume, int users, uid_t owner)
{
    if (volume->is_file)
        return volume->read_only ? mount_own_file(top, root, volume) : 0;
    bool is_tmpfs = volume->tmpfs.bytes > 0;
    if (is_tmpfs)
        volume->mount_fd = create_tmpfs(volume->tmpfs.bytes, volume->tmpfs.mode, owner + volume->tmpfs.user,
                                        owner + volume->tmpfs.group, volume->tmpfs.is_executable);
    else if (!volume->of_host && !volume->own && !volume->subpath && map_volume(volume, users) != 0)
        return -1;
    if (volume->mount_fd < 0)
        return -1;
    int directory = is_directory(volume->mount_fd) ? open_directory(root, volume->path)
                                                   : open_file(root, volume->path);
    if (directory < 0)
        return -1;
    if (!is_allowed(top, directory)) {
        errno = EPERM;
        return -1;
    }
    if (!is_tmpfs && (!volume->read_only || volume->image >= 0))
        take_owner(volume->mount_fd, volume->image >= 0 ? volume->image : directory, owner);
    if (volume->image >= 0 &&
        fill_volume(volume->mount_fd, volume->image, users, volume->own ? -1 : fill_locks) != 0) {
        launch_failed("copy the files of the image into the volume (with nocopy, it begins empty)");
        return -1;
    }
    /* A tmpfs or a directory on the sandbox's disk becomes read-only later, after its mount points
     * have been created. A volume is shared with other sandboxes, so it becomes read-only now. */
    if (volume->read_only && !volume->own && !is_tmpfs && make_read_only(volume->mount_fd) != 0)
        return -1;
    volume->mount_id = mount_id_of(volume->mount_fd);
    return cover(volume->mount_fd, directory) != 0 ? -1 : close(directory);
}

/* Return whether the path of a read-only mount leads elsewhere. An earlier run of the sandbox may
 * have created a link that puts a later mount over a directory above it. */
static bool is_hidden(int root, const struct volume *volume)
{
    if (!volume->read_only || volume->of_host)
        return false;
    int found = open_inside(root, volume->path, O_PATH);
    bool hidden = mount_id_of(found) != volume->mount_id;
    close(found);
    return hidden;
}

int mount_volumes(const char *path, int users, uid_t owner)
{
    char text[PATH_MAX + 32];
    struct volume *each, *end = volumes + volume_count;
    if (volume_count == 0)
        return 0;
    int root = open(path, O_PATH | O_DIRECTORY | O_CLOEXEC);
    /* Open the image's directories first, because a mount can hide the directory of a later
     * mount. */
    for (each = volumes; each < end; each++)
        each->image = each->is_filled ? open_in_image(root, each->path) : -1;
    for (each = volumes; each < end; each++)
        if (root < 0 || mount_volume(path, root, each, users, owner) != 0) {
            snprintf(text, sizeof text, "mount %s at %s",
                     each->subpath ? "an image" : each->of_host ? "a file" : "a volume", each->path);
            return launch_failed(text);
        }
    for (each = volumes; each < end; each++) {
        if (each->mount_fd < 0)
            continue;
        if (is_hidden(root, each)) {
            snprintf(text, sizeof text, "another mount hides %s", each->path);
            errno = EPERM;
            return launch_failed(text);
        }
        if (each->read_only && make_read_only(each->mount_fd) != 0)
            return launch_failed(each->path);
        close(each->mount_fd);
        if (each->image >= 0)
            close(each->image);
    }
    close(root);
    close(fill_locks);
    return complete_own_directories();
}

/* Mount each directory above a path at `place`, which is opened when it is first needed. */
static int hold_above(int root, const char *path, int *place)
{
    char above[PATH_MAX];
    for (const char *end = strchr(path + 1, '/'); end; end = strchr(end + 1, '/')) {
        if (*place < 0 && (make_directory(HELD) != 0 || (*place = open_below(root, HELD + 1, O_PATH)) < 0))
            return -1;
        snprintf(above, sizeof above, "%.*s", (int)(end - path), path);
        int directory = open_inside(root, above, O_PATH | O_DIRECTORY);
        int copy = directory < 0 ? -1 : clone_opened(directory);
        if (copy < 0 || attach(copy, *place, "") != 0 || close(directory) != 0)
            return -1;
    }
    return 0;
}

/* After an error the process ends, so nothing is closed then. */
int hold_directories(void)
{
    int place = -1, root = open("/", O_PATH | O_DIRECTORY | O_CLOEXEC);
    for (struct volume *each = volumes; each < volumes + volume_count; each++)
        if (each->subpath && hold_above(root, each->path, &place) != 0)
            return launch_failed(each->path);
    close(root);
    if (place < 0)
        return 0;
    /* Cover the last mounted directory with the empty directory. */
    int empty = clone_opened(place);
    return empty < 0 || attach(empty, place, "") != 0 ? launch_failed(HELD) : close(place);
}
