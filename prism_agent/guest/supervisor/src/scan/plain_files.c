#define _GNU_SOURCE
#include "plain_files.h"

#include <fcntl.h>
#include <limits.h>
#include <linux/openat2.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/xattr.h>
#include <unistd.h>

/* The same limit as in data/snapshots/plain_files.py. */
#define FILE_BYTES_MAX (64 * 1024)
/* On some nodes each file has this attribute, which is never saved. */
#define LABEL "security.selinux"

static int open_below(int directory, const char *path, unsigned flags)
{
    struct open_how how = {.flags = O_RDONLY | O_CLOEXEC | flags, .resolve = RESOLVE_BENEATH | RESOLVE_NO_SYMLINKS};
    return (int)syscall(SYS_openat2, directory, path, &how, sizeof how);
}

static bool has_no_attributes(int file)
{
    char names[sizeof LABEL];
    ssize_t size = flistxattr(file, names, sizeof names);
    return size == 0 || (size == sizeof LABEL && memcmp(names, LABEL, sizeof LABEL) == 0);
}

static bool is_unchanged(int file, const struct wanted_file *wanted)
{
    struct stat status;
    return fstat(file, &status) == 0 && status.st_ino == wanted->inode && status.st_size == wanted->size &&
           (uint64_t)status.st_ctim.tv_sec * 1000000000 + (uint64_t)status.st_ctim.tv_nsec == (uint64_t)wanted->changed_ns;
}

static bool read_data(int file, char *data, size_t size)
{
    if (size == 0)
        return true;
    /* This waits for the writes that have begun; see `_wait_for_writers` in reading.py. */
    fremovexattr(file, "trusted.prism.none");
    return size <= FILE_BYTES_MAX && lseek(file, 0, SEEK_HOLE) >= (off_t)size && pread(file, data, size, 0) == (ssize_t)size;
}

int read_plain_files(int top)
{
    char name[PATH_MAX], data[FILE_BYTES_MAX];
    static char output[64 * 1024];
    struct wanted_file wanted;
    int directory = -1;
    setvbuf(stdout, output, _IOFBF, sizeof output);
    while (fread(&wanted, sizeof wanted, 1, stdin) == 1) {
        if (wanted.name_bytes >= sizeof name || fread(name, wanted.name_bytes, 1, stdin) != 1)
            return 1;
        name[wanted.name_bytes] = '\0';
        size_t size = wanted.is_directory ? 0 : (size_t)wanted.size;
        int file = wanted.is_directory ? open_below(top, name, O_DIRECTORY) : open_below(directory, name, O_NONBLOCK | O_NOCTTY);
        /* The status comes last, so that it reveals each change during the other calls. */
        bool is_plain = file >= 0 && read_data(file, data, size) && has_no_attributes(file) && is_unchanged(file, &wanted);
        if (putchar(is_plain) == EOF || (is_plain && fwrite(data, 1, size, stdout) != size))
            return 1;
        int finished = wanted.is_directory ? directory : file;
        if (finished >= 0)
            close(finished);
        if (wanted.is_directory)
            directory = file;
    }
    return fflush(stdout) == 0 ? 0 : 1;
}
