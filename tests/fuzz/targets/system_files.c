/* The files that describe a sandbox to its programs (prism_agent/guest/supervisor/src/view). An input is a list of
 * requests, as the kernel sends them for calls of these programs.
 */
#include <fcntl.h>
#include <linux/fuse.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "../../../prism_agent/guest/supervisor/src/view/file_server.h"
#include "../input.h"

enum { BODY_MAX = FUSE_MIN_READ_BUFFER - sizeof(struct fuse_in_header) };

static int kernel;

static void open_files(void)
{
    int ends[2];
    if (socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_NONBLOCK, 0, ends) != 0 ||
        dup2(ends[0], SYSTEM_FILES_FD) < 0 || dup2(open("/proc/cpuinfo", O_RDONLY), CPUINFO_FD) < 0)
        abort();
    kernel = ends[1];
}

static void request(struct input *input)
{
    struct {
        struct fuse_in_header header;
        union {
            struct fuse_read_in read;
            char bytes[BODY_MAX];
        };
    } request = {.header = {.opcode = take_byte(input), .nodeid = take_byte(input), .unique = 7}};
    static union {
        struct fuse_out_header header;
        char bytes[512 * 1024];
    } reply;
    size_t size;
    const uint8_t *body = take_piece(input, &size);
    /* The kernel sends complete structures, and ends each name with a zero. */
    memcpy(request.bytes, body, size < BODY_MAX - 1 ? size : BODY_MAX - 1);
    if (send(kernel, &request, sizeof request, 0) < 0 || serve_system_files(0) != 0)
        abort();
    ssize_t got = recv(kernel, &reply, sizeof reply, 0);
    if (got < 0)
        return;
    if (got < (ssize_t)sizeof reply.header || reply.header.len != got || reply.header.unique != 7 ||
        reply.header.error > 0)
        abort();
    if (request.header.opcode == FUSE_READ && got > (ssize_t)(sizeof reply.header + request.read.size))
        abort(); /* More than the program has asked for. */
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct input input = {data, data + size};
    if (kernel == 0)
        open_files();
    while (input.next < input.end)
        request(&input);
    return 0;
}
