#define _GNU_SOURCE
#include "fill.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <limits.h>
#include <search.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/sendfile.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <sys/xattr.h>
#include <unistd.h>

#include "launch.h"
#include "root.h"

/* The files are first copied into the volume's directory UNFINISHED. When the copy is complete,
 * that directory is renamed to FINISHED, and its files are moved up. So a start that fails or is
 * killed leaves no partial data: the next start removes UNFINISHED, and continues to move the files
 * of FINISHED. */
#define UNFINISHED ".prism-copy"
#define FINISHED ".prism-copied"

/* Less than FILL_TIMEOUT_S in prism_agent/limits.py, so that the error says what took so long. */
#define COPY_TIMEOUT_S 600

/* Path of the file that is being written. The root directory of the process is the volume. */
static char path[PATH_MAX] = "/" UNFINISHED;

/* Return the next name in a directory, without "." and "..". At the end, return NULL with errno 0. */
static const char *next_name(DIR *entries)
{
    for (struct dirent *entry; errno = 0, (entry = readdir(entries));)
        if (strcmp(entry->d_name, ".") != 0 && strcmp(entry->d_name, "..") != 0)
            return entry->d_name;
    return NULL;
}

static DIR *open_entries(int directory, const char *name)
{
    int fd = openat(directory, name, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
    return fd < 0 ? NULL : fdopendir(fd);
}

static bool is_ours(const char *name)
{
    return strcmp(name, UNFINISHED) == 0 || strcmp(name, FINISHED) == 0;
}

bool is_empty(int directory)
{
    DIR *entries = open_entries(directory, ".");
    const char *name;
    if (!entries)
        return false;
    while ((name = next_name(entries)) && is_ours(name))
        ;
    closedir(entries);
    return !name;
}

/* A file with several hard links, and the path of its copy. */
struct linked {
    unsigned long long inode;
    char path[];
};

static int compare_inodes(const void *left, const void *right)
{
    unsigned long long a = ((const struct linked *)left)->inode, b = ((const struct linked *)right)->inode;
    return (a > b) - (a < b);
}

/* Return the path of an earlier copy of a file. If there is none, remember `path` and return NULL. */
static const char *earlier_copy(unsigned long long inode)
{
    static void *known;
    struct linked *new = malloc(sizeof *new + strlen(path) + 1), **found;
    if (!new)
        return NULL;
    new->inode = inode;
    strcpy(new->path, path);
    if ((found = tsearch(new, &known, compare_inodes)) && *found == new)
        return NULL;
    free(new);
    return found ? (*found)->path : NULL;
}

/* Copy the extended attributes that the sandbox can set, such as the capabilities of a program. */
static void copy_attributes(int source)
{
    static char names[XATTR_LIST_MAX], value[XATTR_SIZE_MAX];
    ssize_t end = flistxattr(source, names, sizeof names), size;
    for (ssize_t at = 0; at < end; at += (ssize_t)strlen(names + at) + 1)
        if ((size = fgetxattr(source, names + at, value, sizeof value)) >= 0)
            lsetxattr(path, names + at, value, (size_t)size, 0);
}

/* Copy the content of a file to `path`. Holes stay holes. */
static int copy_data(int source, off_t size)
{
    int target = open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
    off_t at = 0, end = 0;
    if (target < 0)
        return -1;
    while (end < size && (at = lseek(source, end, SEEK_DATA)) >= 0) {
        if ((end = lseek(source, at, SEEK_HOLE)) < 0 || lseek(target, at, SEEK_SET) < 0)
            return -1;
        while (at < end)
            if (errno = EIO, sendfile(target, source, &at, (size_t)(end - at)) <= 0)
                return -1;
    }
    /* ENXIO: only a hole follows. */
    return at < 0 && (errno != ENXIO || ftruncate(target, size) != 0) ? -1 : close(target);
}

static int copy_entries(DIR *entries, unsigned long long mount_id);

/* Copy one file of any kind to `path`. After an error the process ends, so nothing is closed then. */
static int copy_entry(int directory, const char *name, unsigned long long mount_id)
{
    static char text[PATH_MAX];
    struct statx status;
    const char *earlier;
    DIR *entries = NULL;
    int source = -1;
    if (statx(directory, name, AT_SYMLINK_NOFOLLOW, STATX_BASIC_STATS | STATX_MNT_ID, &status) != 0)
        return -1;
    mode_t mode = status.stx_mode;
    /* Skip other mounts, which are not part of the image, and devices, which a sandbox cannot
     * create. */
    if (status.stx_mnt_id != mount_id || S_ISCHR(mode) || S_ISBLK(mode))
        return 0;
    if (S_ISDIR(mode)) {
        if (!(entries = open_entries(directory, name)) || mkdir(path, 0700) != 0 ||
            copy_entries(entries, mount_id) != 0)
            return -1;
        source = dirfd(entries);
    } else if (status.stx_nlink > 1 && (earlier = earlier_copy(status.stx_ino))) {
        return link(earlier, path);
    } else if (S_ISREG(mode)) {
        source = openat(directory, name, O_RDONLY | O_NOFOLLOW | O_CLOEXEC);
        if (source < 0 || copy_data(source, (off_t)status.stx_size) != 0)
            return -1;
    } else if (S_ISLNK(mode)) {
        ssize_t length = readlinkat(directory, name, text, sizeof text - 1);
        if (length < 0 || (text[length] = 0, symlink(text, path)) != 0)
            return -1;
    } else if (mknod(path, mode & S_IFMT, 0) != 0) {
        return -1;
    }
    /* Set the owner first, because chown() clears the capabilities and the setuid bit. For an agent
     * without root, the id may be unmapped (EINVAL). */
    if (lchown(path, status.stx_uid, status.stx_gid) != 0 && errno != EINVAL)
        return -1;
    if (source >= 0) {
        copy_attributes(source);
        entries ? closedir(entries) : close(source);
    }
    struct timespec time = {status.stx_mtime.tv_sec, status.stx_mtime.tv_nsec};
    if (!S_ISLNK(mode) && chmod(path, mode & ALLPERMS) != 0)
        return -1;
    return utimensat(AT_FDCWD, path, (struct timespec[]){time, time}, AT_SYMLINK_NOFOLLOW);
}

/* Copy all files of a directory into the directory `path`. The size of that buffer limits the
 * depth. */
static int copy_entries(DIR *entries, unsigned long long mount_id)
{
    size_t end = strlen(path);
    for (const char *name; (name = next_name(entries)); path[end] = 0) {
        errno = ENAMETOOLONG;
        if (snprintf(path + end, sizeof path - end, "/%s", name) >= (int)(sizeof path - end) ||
            (!is_ours(name) && copy_entry(dirfd(entries), name, mount_id) != 0))
            return -1;
    }
    return errno ? -1 : 0;
}

static int remove_one(const char *name, const struct stat *status, int kind, struct FTW *place)
{
    (void)status, (void)kind, (void)place;
    return remove(name);
}

/* Remove a file or a directory tree. Return whether it is gone. */
static bool remove_tree(const char *name)
{
    return nftw(name, remove_one, 16, FTW_DEPTH | FTW_PHYS) == 0 || errno == ENOENT;
}

/* If there is a complete copy, move its files to the top of the volume. Existing files are not
 * replaced. */
static int move_up(int volume)
{
    DIR *entries = open_entries(volume, FINISHED);
    if (!entries)
        return 0;
    for (const char *name; (name = next_name(entries));)
        if (renameat2(dirfd(entries), name, volume, name, RENAME_NOREPLACE) != 0 && errno != EEXIST)
            return -1;
    return errno ? -1 : closedir(entries);
}

static int copy_image(int volume, int image)
{
    struct statx status;
    DIR *entries, *top = open_entries(volume, ".");
    if (!top || mkdir(path, 0700) != 0 || statx(image, "", AT_EMPTY_PATH, STATX_MNT_ID, &status) != 0 ||
        !(entries = open_entries(image, ".")) || copy_entries(entries, status.stx_mnt_id) != 0)
        return -1;
    /* Sync before the rename, so that FINISHED never exists without its data after a power
     * failure. */
    return syncfs(dirfd(top)) != 0 ? -1 : rename("/" UNFINISHED, "/" FINISHED);
}

/* Wait until no other launcher is filling the volume. The lock is on one byte of a file that
 * belongs to the agent, so that no sandbox can hold it. It is released when the process exits. */
static int lock_volume(int volume, int locks)
{
    struct stat status;
    if (fstat(volume, &status) != 0)
        return -1;
    struct flock byte = {.l_type = F_WRLCK, .l_start = (off_t)status.st_dev, .l_len = 1};
    return fcntl(locks, F_SETLKW, &byte);
}

/* Return 0 or an errno. */
static int fill(int volume, int image, int users, int locks)
{
    alarm(COPY_TIMEOUT_S);
    /* Other sandboxes can put links into the volume meanwhile. These must not lead out of it. */
    if ((locks >= 0 && lock_volume(volume, locks) != 0) || fchdir(volume) != 0 || chroot(".") != 0 ||
        (users != IDS_AS_THEY_ARE && become_root(users) != 0) || move_up(volume) != 0)
        return errno;
    /* Files that cannot be removed were created by a sandbox, and count as contents of the volume.
     * But a virtual machine cannot remove anything from a read-only volume, and must not start with
     * a partial copy. */
    if (!remove_tree("/" FINISHED) || !remove_tree("/" UNFINISHED))
        return errno == EROFS && is_empty(volume) ? EROFS : 0;
    if (!is_empty(volume))
        return 0;
    if (copy_image(volume, image) != 0) {
        int error = errno;
        remove_tree("/" UNFINISHED);
        return error;
    }
    if (move_up(volume) != 0)
        return errno;
    remove_tree("/" FINISHED);
    return 0;
}

static bool has(int directory, const char *name)
{
    struct stat unused;
    return fstatat(directory, name, &unused, AT_SYMLINK_NOFOLLOW) == 0;
}

int fill_volume(int volume, int image, int users, int locks)
{
    int status;
    /* The order of these checks matters, because another launcher may be filling the volume. */
    if ((is_empty(image) || !is_empty(volume)) && !has(volume, UNFINISHED) && !has(volume, FINISHED))
        return 0;
    pid_t pid = fork();
    if (pid == 0)
        _exit(fill(volume, image, users, locks));
    if (pid < 0 || waitpid(pid, &status, 0) != pid)
        return -1;
    errno = WIFEXITED(status) ? WEXITSTATUS(status) : WTERMSIG(status) == SIGALRM ? ETIMEDOUT : EINTR;
    return errno ? -1 : 0;
}
