#define _GNU_SOURCE
#include "shared_directory.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include "epoll.h"
#include "gvisor.h"

#define BACKLOG 4

int listen_in_directory(const char *directory)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    char path[sizeof address.sun_path];
    int fd = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0);
    if (fd < 0 ||
        snprintf(address.sun_path, sizeof address.sun_path, "%s/.control", directory) >=
            (int)sizeof address.sun_path ||
        snprintf(path, sizeof path, "%s/" SHARED_CONTROL, directory) >= (int)sizeof path)
        return -1;
    unlink(address.sun_path);
    /* The socket gets its final name after listen(), so an agent that finds it can connect. */
    if (bind(fd, (struct sockaddr *)&address, sizeof address) != 0 || listen(fd, BACKLOG) != 0 ||
        rename(address.sun_path, path) != 0)
        return -1;
    shared_directory = ".";
    return chdir(directory) != 0 || protect_in_gvisor(directory) != 0 ? -1 : fd;
}

int connect_to_agent(uint64_t number)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (fd >= 0 && snprintf(address.sun_path, sizeof address.sun_path, "%s/%" PRIu64 SHARED_PORT,
                            shared_directory, number) < (int)sizeof address.sun_path &&
        connect(fd, (struct sockaddr *)&address, sizeof address) == 0)
        return fd;
    close_fd(&fd);
    return -1;
}

static int open_file(uint64_t number, const char *suffix, int flags)
{
    char path[256];
    snprintf(path, sizeof path, "%s/%" PRIu64 "%s", shared_directory, number, suffix);
    return open(path, flags | O_NOFOLLOW | O_CLOEXEC);
}

static int remove_file(uint64_t number, const char *suffix)
{
    char path[256];
    snprintf(path, sizeof path, "%s/%" PRIu64 "%s", shared_directory, number, suffix);
    return unlink(path);
}

int open_exec_files(struct exec *exec, int fds[EXEC_FDS], bool with_stdin)
{
    uint64_t number = exec->number;
    int error = 0, both_ends = -1;
    if ((fds[0] = open_file(number, SHARED_SPEC, O_RDONLY)) < 0 ||
        (fds[1] = open_file(number, SHARED_RING, O_RDWR)) < 0)
        error = errno;
    /* gVisor blocks in open() until the other end of a FIFO is open, even with O_NONBLOCK. So the
     * FIFO is first opened for both reading and writing. */
    if (with_stdin && !error &&
        ((both_ends = open_file(number, SHARED_STDIN, O_RDWR | O_NONBLOCK)) < 0 ||
         (exec->fifo = open_file(number, SHARED_STDIN, O_RDONLY | O_NONBLOCK)) < 0 ||
         (exec->fifo_writer = open_file(number, SHARED_STDIN, O_WRONLY | O_NONBLOCK)) < 0))
        error = errno;
    close_fd(&both_ends);
    /* The program gets a pipe instead of the FIFO: a process of gVisor that reads a FIFO of the
     * host can neither be killed nor use O_NONBLOCK. */
    if (with_stdin && !error && !exec->terminal &&
        (pipe2(&fds[2], O_CLOEXEC) != 0 || fcntl(fds[3], F_SETFL, O_NONBLOCK) != 0))
        error = errno;
    /* The agent unlinks the spec to withdraw a late exec. Only one of the two calls can succeed. */
    if (remove_file(number, SHARED_SPEC) != 0 && errno == ENOENT)
        error = ECANCELED;
    remove_file(number, SHARED_RING);
    remove_file(number, SHARED_STDIN);
    return error;
}
