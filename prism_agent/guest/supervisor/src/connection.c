#define _GNU_SOURCE
#include "connection.h"

#include <errno.h>
#include <string.h>
#include <sys/socket.h>

#include "epoll.h"
#include "state.h"
#include "vm/channel.h"

int connection_fd = -1;

void accept_connection(int listen_fd)
{
    int fd = accept4(listen_fd, NULL, NULL, SOCK_CLOEXEC | SOCK_NONBLOCK);
    if (fd < 0)
        return;
    drop_connection();
    connection_fd = fd;
    if (!watch(fd, SOURCE_CONNECTION, 0, EPOLLIN))
        drop_connection();
}

void drop_connection(void)
{
    close_fd(&connection_fd);
    for (int i = 0; i < EXECS_MAX; i++) {
        execs[i].wait_offset = -1;
        execs[i].quiet_end_ns = 0;
    }
}

static bool send_message(struct message message, int fd)
{
    union {
        char bytes[CMSG_SPACE(sizeof(int))];
        struct cmsghdr align;
    } control;
    struct iovec vector = {&message, sizeof message};
    struct msghdr header = {.msg_iov = &vector, .msg_iovlen = 1};
    if (connection_fd < 0)
        return false;
    message.magic = PRISM_MAGIC;
    if (in_machine) {
        send_frame(FRAME_MESSAGE, 0, &message, sizeof message);
        return true;
    }
    if (fd >= 0) {
        memset(&control, 0, sizeof control);
        header.msg_control = &control;
        header.msg_controllen = sizeof control.bytes;
        struct cmsghdr *rights = CMSG_FIRSTHDR(&header);
        rights->cmsg_level = SOL_SOCKET;
        rights->cmsg_type = SCM_RIGHTS;
        rights->cmsg_len = CMSG_LEN(sizeof(int));
        memcpy(CMSG_DATA(rights), &fd, sizeof fd);
    }
    return sendmsg(connection_fd, &header, MSG_DONTWAIT | MSG_NOSIGNAL) == (ssize_t)sizeof message;
}

void send_event(uint32_t kind, uint64_t exec, int64_t a, int64_t b, int fd)
{
    if (!send_message((struct message){0, kind, exec, a, b}, fd))
        drop_connection();
}

void send_updates(void)
{
    bool blocked = false;
    for (int i = 0; i < EXECS_MAX && connection_fd >= 0 && !blocked; i++) {
        struct exec *exec = &execs[i];
        if (!exec->used || !exec->update_due)
            continue;
        int64_t open_pipes = (exec->pipes[0].fd >= 0) + (exec->pipes[1].fd >= 0) + exec->pipes_in_machine;
        bool is_quiet = exec->quiet_end_ns && exec->header.head < READ_BYTES && !terminating;
        if (is_quiet && (exec->header.state != STATE_DRAINED || open_pipes || exec->header_unsaved))
            continue;
        bool removes = is_quiet && !in_machine; /* the bridge has the exec in its table too */
        struct message update = {0, removes ? EVENT_REMOVED : EVENT_UPDATE, exec->number,
                                 (int64_t)exec->header.head,
                                 exec->header.state | open_pipes << UPDATE_PIPES_SHIFT};
        exec->update_due = !send_message(update, -1);
        if (removes && !exec->update_due) {
            close_fd(&exec->ring); /* its last descriptor */
            exec->used = false;
        }
        if (exec->update_due && errno != EAGAIN)
            drop_connection();
        blocked = exec->update_due;
    }
    if (connection_fd >= 0)
        change_watch(connection_fd, SOURCE_CONNECTION, 0, EPOLLIN | (blocked ? EPOLLOUT : 0));
}
