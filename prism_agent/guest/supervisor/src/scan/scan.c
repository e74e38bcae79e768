#define _GNU_SOURCE
#include "scan.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

/* Each level keeps a descriptor open. No path that a program can open has 2,049 components, and
 * the root of a sandbox has the depth 2. */
#define DEPTH_MAX 2051
/* No program can open a longer path either, wherever on the disk its mount is. The agent keeps the
 * path of each directory in memory, so the directories below such paths have a limit together. */
#define LONG_PATH_BYTES 4400
#define LONG_PATHS_BYTES_MAX (64ul << 20)
/* The same limit as in data/snapshots/budget.py. */
#define FILES_MAX 1500000
/* The weight of files estimates the agent's memory for them. A byte of a name counts four times,
 * because a manifest has a lower limit. WEIGHT_MAX is also in data/snapshots/scan.py. */
#define FILE_WEIGHT 512
#define WEIGHT_MAX (400ul << 20)
/* With "omit": the files that all attempts may visit. */
#define VISITS_MAX 10000000

struct buffer {
    char *data;
    size_t size, capacity;
};

static bool has_changed, lists_all, may_omit, is_cut;
static unsigned long file_count, long_paths_bytes;
/* The weight of the output so far, and the weight above which a subtree is omitted, if not 0. */
static unsigned long weight, subtree_weight_max;
static off_t printed_bytes;

static _Noreturn void fail(const char *reason)
{
    fprintf(stderr, "%s\n", reason);
    _exit(1);
}

/* Fail because of the sandbox's files, and not because of a problem of the node. */
static _Noreturn void refuse(const char *reason)
{
    fprintf(stderr, "%s\n", reason);
    _exit(4);
}

/* Fail, unless the error only means that a program has changed the directory. */
static void note_change(void)
{
    if (errno != ENOENT && errno != ENOTDIR && errno != ELOOP && errno != ESTALE)
        fail(strerror(errno));
    has_changed = true;
}

static void append(struct buffer *buffer, const void *data, size_t size)
{
    if (buffer->size + size > buffer->capacity) {
        buffer->capacity = 2 * (buffer->size + size);
        if (!(buffer->data = realloc(buffer->data, buffer->capacity)))
            fail(strerror(ENOMEM));
    }
    memcpy(buffer->data + buffer->size, data, size);
    buffer->size += size;
}

static void print(const void *data, size_t size)
{
    if (size > 0 && fwrite(data, size, 1, stdout) != 1)
        fail(strerror(errno));
    printed_bytes += (off_t)size;
}

static struct scanned_file describe(const struct stat *status)
{
    /* All whiteouts are hard links to one inode, so its times are meaningless. */
    if (S_ISCHR(status->st_mode) && status->st_rdev == 0)
        return (struct scanned_file){.mode = S_IFCHR};
    return (struct scanned_file){
        .inode = status->st_ino, .size = status->st_size,
        .changed_ns = (int64_t)((uint64_t)status->st_ctim.tv_sec * 1000000000 + (uint64_t)status->st_ctim.tv_nsec),
        .modified_s = status->st_mtim.tv_sec, .modified_ns = (uint32_t)status->st_mtim.tv_nsec,
        .mode = status->st_mode, .uid = status->st_uid, .gid = status->st_gid,
        .links = (uint32_t)status->st_nlink, .device = status->st_rdev != 0};
}

static void list(int directory, struct buffer *files, struct buffer *names, unsigned long weight_max)
{
    static _Alignas(struct dirent64) char entries[64 * 1024];
    struct stat status;
    ssize_t size = 0;
    while (weight <= weight_max && (size = getdents64(directory, entries, sizeof entries)) > 0)
        for (char *at = entries; at < entries + size; at += ((struct dirent64 *)at)->d_reclen) {
            const struct dirent64 *entry = (struct dirent64 *)at;
            struct scanned_file file = {.mode = S_IFDIR};
            if (strcmp(entry->d_name, ".") == 0 || strcmp(entry->d_name, "..") == 0)
                continue;
            if (++file_count > (may_omit ? VISITS_MAX : FILES_MAX))
                refuse("it has more than 1,500,000 new and changed files");
            if (entry->d_type != DT_DIR) {
                if (fstatat(directory, entry->d_name, &status, AT_SYMLINK_NOFOLLOW) != 0) {
                    note_change();
                    continue;
                }
                if (!S_ISDIR(status.st_mode))
                    file = describe(&status);
            }
            weight += FILE_WEIGHT + 4 * (strlen(entry->d_name) + (S_ISLNK(file.mode) ? (size_t)file.size : 0));
            append(files, &file, sizeof file);
            append(names, entry->d_name, strlen(entry->d_name) + 1);
        }
    if (size < 0)
        note_change();
}

/* Count the paths of a directory's subdirectories, and return whether they are within the limit. */
static bool paths_fit(const struct buffer *files, size_t path_bytes)
{
    unsigned long total = long_paths_bytes;
    for (size_t i = 0; path_bytes > LONG_PATH_BYTES && i < files->size / sizeof(struct scanned_file); i++)
        if (((struct scanned_file *)files->data)[i].mode == S_IFDIR && (total += path_bytes) > LONG_PATHS_BYTES_MAX)
            return false;
    long_paths_bytes = total;
    return true;
}

static void cut_output(off_t size)
{
    if (fseeko(stdout, size, SEEK_SET) != 0 || ftruncate(STDOUT_FILENO, size) != 0)
        fail(strerror(errno));
    printed_bytes = size;
}

/* Ends early if the weight exceeds its limit. A root and the files of overlayfs are never omitted. */
static void scan_directory(int directory, const char *name, uint32_t depth, size_t path_bytes, bool is_work)
{
    bool is_optional = subtree_weight_max > 0 && depth > 2 && !is_work;
    unsigned long before = weight += 2 * path_bytes;
    unsigned long weight_max = may_omit ? WEIGHT_MAX : ULONG_MAX;
    if (is_optional) /* the second bound limits the memory for large directories within each other */
        weight_max = MIN(before + subtree_weight_max, 2 * WEIGHT_MAX);
    off_t start = printed_bytes;
    struct buffer files = {0}, names = {0};
    struct stat status;
    list(directory, &files, &names, weight_max);
    if (files.size > 0 && (depth == DEPTH_MAX || !paths_fit(&files, path_bytes))) {
        files.size = names.size = 0;
        is_cut = true;
    }
    if (fstat(directory, &status) != 0)
        fail(strerror(errno));
    struct scanned_directory header = {
        depth, (uint32_t)strlen(name), (uint32_t)(files.size / sizeof(struct scanned_file)),
        (uint32_t)names.size, describe(&status)};
    print(&header, sizeof header);
    print(name, header.name_bytes);
    print(files.data, files.size);
    print(names.data, names.size);
    const char *child = names.data;
    for (uint32_t i = 0; i < header.count && weight <= weight_max; i++, child += strlen(child) + 1) {
        if (((struct scanned_file *)files.data)[i].mode != S_IFDIR)
            continue;
        /* Skip the unfinished files that overlayfs keeps in N/work/work, the files that fsck
         * puts in lost+found, and the storage of container engines in a machine (../vm/linux.c). */
        if (!lists_all && ((depth == 2 && strcmp(name, "work") == 0 && strcmp(child, "work") == 0) ||
                           (depth == 0 && (strcmp(child, "lost+found") == 0 || strncmp(child, "storage-", 8) == 0))))
            continue;
        int opened = openat(directory, child, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
        if (opened < 0) {
            note_change();
            continue;
        }
        scan_directory(opened, child, depth + 1, path_bytes + 1 + strlen(child),
                       is_work || (depth == 1 && strcmp(child, "work") == 0));
        close(opened);
    }
    if (is_optional && weight > weight_max) {
        cut_output(start);
        header.count = header.names_bytes = 0;
        header.self.device = is_cut = true;
        print(&header, sizeof header);
        print(name, header.name_bytes);
        weight = before;
    }
    free(files.data);
    free(names.data);
}

int scan(const char *option)
{
    static char output[256 * 1024];
    struct rlimit limit;
    lists_all = strcmp(option, "volume") == 0;
    may_omit = strcmp(option, "omit") == 0;
    if (getrlimit(RLIMIT_NOFILE, &limit) == 0) {
        limit.rlim_cur = limit.rlim_max;
        setrlimit(RLIMIT_NOFILE, &limit);
    }
    setvbuf(stdout, output, _IOFBF, sizeof output);
    int top = openat(STDIN_FILENO, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (top < 0)
        fail(strerror(errno));
    scan_directory(top, "", 0, 0, false);
    for (subtree_weight_max = WEIGHT_MAX / 2; may_omit && weight > WEIGHT_MAX; subtree_weight_max /= 4) {
        if (subtree_weight_max < WEIGHT_MAX / 8)
            refuse("it has too many new files in its root directory, or in too many directories");
        cut_output(0);
        weight = long_paths_bytes = 0;
        if (lseek(top, 0, SEEK_SET) != 0)
            fail(strerror(errno));
        scan_directory(top, "", 0, 0, false);
    }
    if (fflush(stdout) != 0)
        fail(strerror(errno));
    return (has_changed ? SCAN_CHANGED : 0) | (is_cut ? SCAN_CUT : 0);
}
