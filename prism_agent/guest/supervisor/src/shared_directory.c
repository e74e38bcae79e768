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

int enter_directory(const char *directory)
{
    shared_directory = ".";
    return chdir(directory) != 0 ? -1 : protect_in_gvisor(directory);
}

int listen_in_directory(void)
{
    struct sockaddr_un address = {AF_UNIX, ".control"};
    int fd = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    unlink(address.sun_path);
    /* The socket gets its final name after listen(), so an agent that finds it can connect. */
    if (fd >= 0 && (bind(fd, (struct sockaddr *)&address, sizeof address) != 0 ||
                    listen(fd, BACKLOG) != 0 || rename(address.sun_path, SHARED_CONTROL) != 0))
        close_fd(&fd);
    return fd;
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

int open_shared(uint64_t number, const char *suffix, int flags)
{
    char path[256];
    snprintf(path, sizeof path, "%s/%" PRIu64 "%s", shared_directory, number, suffix);
    return open(path, flags | O_NOFOLLOW | O_CLOEXEC);
}

int remove_shared(uint64_t number, const char *suffix)
{
    char path[256];
    snprintf(path, sizeof path, "%s/%" PRIu64 "%s", shared_directory, number, suffix);
    return unlink(path);
}

int open_fifo(struct exec *exec, const char *suffix)
{
    int error = 0, both_ends;
    /* gVisor blocks in open() until the other end of a FIFO is open, even with O_NONBLOCK. So the
     * FIFO is first opened for both reading and writing. */
    if ((both_ends = open_shared(exec->number, suffix, O_RDWR | O_NONBLOCK)) < 0 ||
        (exec->fifo = open_shared(exec->number, suffix, O_RDONLY | O_NONBLOCK)) < 0 ||
        (exec->fifo_writer = open_shared(exec->number, suffix, O_WRONLY | O_NONBLOCK)) < 0)
        error = errno;
    close_fd(&both_ends);
    return error;
}

int open_exec_files(struct exec *exec, int fds[EXEC_FDS], bool with_stdin)
{
    uint64_t number = exec->number;
    int error = 0;
    if ((fds[0] = open_shared(number, SHARED_SPEC, O_RDONLY)) < 0 ||
        (fds[1] = open_shared(number, SHARED_RING, O_RDWR)) < 0)
        error = errno;
    if (with_stdin && !error)
        error = open_fifo(exec, SHARED_STDIN);
    /* The program gets a pipe instead of the FIFO: a process of gVisor that reads a FIFO of the
     * host can neither be killed nor use O_NONBLOCK. */
    if (with_stdin && !error && !exec->terminal &&
        (pipe2(&fds[2], O_CLOEXEC) != 0 || fcntl(fds[3], F_SETFL, O_NONBLOCK) != 0))
        error = errno;
    /* The agent unlinks the spec to withdraw a late exec. Only one of the two calls can succeed. */
    if (remove_shared(number, SHARED_SPEC) != 0 && errno == ENOENT)
        error = ECANCELED;
    remove_shared(number, SHARED_RING);
    remove_shared(number, SHARED_STDIN);
    return error;
}
