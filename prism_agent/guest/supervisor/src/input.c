#include "input.h"

#include <errno.h>
#include <unistd.h>

#include "epoll.h"
#include "shared_directory.h"

#define BUFFER_BYTES 4096

/* Bytes that were read from the FIFO of each exec and not yet written to its program. */
static char buffers[EXECS_MAX][BUFFER_BYTES];

void suspend_input(struct exec *exec)
{
    if (exec->fifo >= 0)
        unwatch(exec->fifo);
    close_fd(&exec->fifo);
    close_fd(&exec->fifo_writer);
}

void close_input(struct exec *exec)
{
    suspend_input(exec);
    if (exec->stdin_full)
        unwatch(exec->stdin_write);
    exec->stdin_full = false;
}

/* Close the program's stdin too, so that it reads the end of its input. */
static void end_input(struct exec *exec)
{
    close_input(exec);
    close_fd(&exec->stdin_write);
}

void watch_input(struct exec *exec)
{
    if (exec->fifo >= 0 && !watch(exec->fifo, SOURCE_INPUT, (uint32_t)(exec - execs), EPOLLIN))
        end_input(exec);
}

void reopen_input(struct exec *exec, const char *suffix)
{
    if (open_fifo(exec, suffix) != 0)
        end_input(exec);
    else if (!exec->stdin_full)
        watch_input(exec);
}

/* Watch the program's stdin until it has space if it is full; otherwise watch the FIFO for data. */
static void set_stdin_full(struct exec *exec, bool full)
{
    uint32_t index = (uint32_t)(exec - execs);
    if (exec->stdin_full == full)
        return;
    unwatch(full ? exec->fifo : exec->stdin_write);
    exec->stdin_full = full;
    if (!watch(full ? exec->stdin_write : exec->fifo, SOURCE_INPUT, index, full ? EPOLLOUT : EPOLLIN))
        end_input(exec);
}

void copy_input(struct exec *exec)
{
    char *buffer = buffers[exec - execs];
    if (exec->fifo < 0 || exec->stdin_write < 0)
        return;
    /* Only one read per event: in gVisor a read of an empty FIFO blocks, even with O_NONBLOCK. */
    if (!exec->stdin_full) {
        ssize_t got = read(exec->fifo, buffer, BUFFER_BYTES);
        if (got < 0 && (errno == EAGAIN || errno == EINTR))
            return;
        if (got <= 0) {
            end_input(exec);
            return;
        }
        exec->stdin_begin = 0;
        exec->stdin_end = (uint32_t)got;
    }
    while (exec->stdin_begin < exec->stdin_end) {
        ssize_t done = write(exec->stdin_write, buffer + exec->stdin_begin,
                             exec->stdin_end - exec->stdin_begin);
        if (done < 0 && errno == EINTR)
            continue;
        if (done < 0 && errno == EAGAIN) {
            set_stdin_full(exec, true);
            return;
        }
        if (done <= 0) {
            end_input(exec);
            return;
        }
        exec->stdin_begin += (uint32_t)done;
    }
    set_stdin_full(exec, false);
}
