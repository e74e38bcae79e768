#define _GNU_SOURCE
#include "file_server.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <poll.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

#include "../launcher/inside.h"
#include "system_text.h"

/* A FUSE node id consists of the owner's user id, and the file's index plus FIRST_FILE. */
#define FIRST_FILE 2
#define OWNER_SHIFT 8
/* The kernel may cache the names forever, because they never change. */
#define VALID_S 1000000000
/* The size of a file is rounded up to this, as in sysfs, because its text may grow before it is read.
 * With size 0, sendfile() and splice() would return the end of the file without asking the server. */
#define BLOCK_BYTES 4096

struct request {
    struct fuse_in_header header;
    union {
        struct fuse_init_in init;
        struct fuse_read_in read;
        char name[FUSE_MIN_READ_BUFFER - sizeof(struct fuse_in_header)];
    };
};

/* Open a file with a given descriptor number. Returns 0, or -1 with errno. */
static int open_as(int number, const char *path, int flags)
{
    int fd = open(path, flags | O_CLOEXEC);
    if (fd < 0)
        return -1;
    int result = dup2(fd, number);
    close(fd);
    return result < 0 ? -1 : 0;
}

int open_system_files(void)
{
    if (open_as(CPUINFO_FD, "/proc/cpuinfo", O_RDONLY) != 0 ||
        open_as(MEMINFO_FD, "/proc/meminfo", O_RDONLY) != 0)
        return -1;
    return open_as(SYSTEM_FILES_FD, "/dev/fuse", O_RDWR | O_NONBLOCK);
}

int mount_file_server(const char *stage)
{
    char options[128];
    unsigned long flags = MS_RDONLY | MS_NOSUID | MS_NODEV | MS_NOEXEC;
    snprintf(options, sizeof options, "fd=%d,rootmode=40000,user_id=0,group_id=0,allow_other",
             SYSTEM_FILES_FD);
    return mount("prism", stage, "fuse.prism", flags, options);
}

int mount_system_files(const char *stage, const char *root)
{
    char path[256];
    int top = open(root, O_PATH | O_DIRECTORY | O_CLOEXEC), result = 0;
    for (int i = 0; i < SYSTEM_FILES && result == 0; i++) {
        snprintf(path, sizeof path, "%s/%s", stage, system_files[i].name);
        int file = open_tree(AT_FDCWD, path, OPEN_TREE_CLONE | OPEN_TREE_CLOEXEC);
        int target = open_inside(top, system_files[i].path, O_PATH);
        if (file < 0 || target < 0)
            return -1;
        result = move_mount(file, "", target, "", MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH);
        close(file);
        close(target);
    }
    close(top);
    return result;
}

static void reply(const struct request *request, int error, const void *data, size_t length)
{
    struct fuse_out_header header = {(uint32_t)(sizeof header + length), -error, request->header.unique};
    struct iovec parts[] = {{&header, sizeof header}, {(void *)(uintptr_t)data, length}};
    if (writev(SYSTEM_FILES_FD, parts, length ? 2 : 1) < 0) {
        /* The process that waited for the reply has ended. */
    }
}

static struct fuse_attr attributes_of(uint64_t node)
{
    uint32_t owner = (uint32_t)(node >> OWNER_SHIFT);
    return (struct fuse_attr){.ino = node & 0xff, .mode = S_IFREG | 0444, .nlink = 1, .uid = owner,
                              .gid = owner, .size = BLOCK_BYTES, .blksize = BLOCK_BYTES};
}

/* The text that was generated last, and its node. */
static const char *content;
static size_t content_bytes;
static uint64_t content_node;

/* Generate the text of a node. Returns false if the node is no file. */
static bool generate(uint64_t node)
{
    uint64_t number = (node & 0xff) - FIRST_FILE;
    if (number >= SYSTEM_FILES)
        return false;
    content = write_system_text(&system_files[number], &content_bytes);
    content_node = node;
    return true;
}

static void answer_lookup(const struct request *request, uid_t owner)
{
    for (int i = 0; i < SYSTEM_FILES; i++)
        if (strcmp(request->name, system_files[i].name) == 0) {
            uint64_t node = (uint64_t)owner << OWNER_SHIFT | (uint64_t)(i + FIRST_FILE);
            struct fuse_entry_out entry = {.nodeid = node, .entry_valid = VALID_S,
                                           .attr = attributes_of(node)};
            reply(request, 0, &entry, sizeof entry);
            return;
        }
    reply(request, ENOENT, NULL, 0);
}

static void answer_attributes(const struct request *request)
{
    struct fuse_attr_out out = {.attr = attributes_of(request->header.nodeid)};
    /* Some programs, such as Node.js, read no more than the size. */
    if (generate(request->header.nodeid))
        out.attr.size += content_bytes / BLOCK_BYTES * BLOCK_BYTES;
    else
        out.attr.mode = S_IFDIR | 0555;
    reply(request, 0, &out, sizeof out);
}

static void answer_read(const struct request *request)
{
    uint64_t node = request->header.nodeid, offset = request->read.offset;
    /* A read without an owner is for the page cache, where the text would be padded with zeros. So
     * sendfile() and splice() fail as for many files of procfs, and programs fall back to read(). */
    if (!(request->read.read_flags & FUSE_READ_LOCKOWNER)) {
        reply(request, EINVAL, NULL, 0);
        return;
    }
    /* Generate the content only for the first read, so that later parts of the file are consistent
     * with it. */
    if ((offset == 0 || !content || content_node != node) && !generate(node)) {
        reply(request, EISDIR, NULL, 0);
        return;
    }
    size_t left = offset < content_bytes ? content_bytes - offset : 0;
    reply(request, 0, content + content_bytes - left, left < request->read.size ? left : request->read.size);
}

int serve_system_files(uid_t owner)
{
    static struct request request;
    static const struct fuse_open_out opened = {.open_flags = FOPEN_DIRECT_IO};
    static const struct fuse_statfs_out status = {.st = {.bsize = 4096, .namelen = 255}};
    struct fuse_init_out init = {.major = FUSE_KERNEL_VERSION, .max_write = 4096, .time_gran = 1};
    if (read(SYSTEM_FILES_FD, &request, sizeof request) < (ssize_t)sizeof request.header)
        /* ENOENT: the process that asked has ended. */
        return errno == EAGAIN || errno == EINTR || errno == ENOENT ? 0 : -1;
    switch (request.header.opcode) {
    case FUSE_INIT:
        init.minor = request.init.minor < FUSE_KERNEL_MINOR_VERSION ? request.init.minor
                                                                    : FUSE_KERNEL_MINOR_VERSION;
        reply(&request, 0, &init, sizeof init);
        break;
    case FUSE_LOOKUP:
        answer_lookup(&request, owner);
        break;
    case FUSE_GETATTR:
        answer_attributes(&request);
        break;
    case FUSE_OPEN:
        reply(&request, 0, &opened, sizeof opened);
        break;
    case FUSE_READ:
        answer_read(&request);
        break;
    case FUSE_STATFS:
        reply(&request, 0, &status, sizeof status);
        break;
    case FUSE_RELEASE:
        reply(&request, 0, NULL, 0);
        break;
    case FUSE_FORGET:
    case FUSE_BATCH_FORGET:
    case FUSE_INTERRUPT:
        break; /* These requests have no reply. */
    default:
        reply(&request, ENOSYS, NULL, 0);
    }
    return 0;
}

void serve_system_files_until(int readable, uid_t owner)
{
    struct pollfd sources[] = {{readable, POLLIN, 0}, {SYSTEM_FILES_FD, POLLIN, 0}};
    while ((poll(sources, 2, -1) > 0 || errno == EINTR) && !sources[0].revents)
        if (serve_system_files(owner) != 0)
            return;
}
