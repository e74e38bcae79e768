#include "epoll.h"

#include <unistd.h>

int epoll_fd = -1;

static struct epoll_event make_event(enum source source, uint32_t index, uint32_t events)
{
    return (struct epoll_event){.events = events, .data.u64 = (uint64_t)source << 32 | index};
}

bool watch(int fd, enum source source, uint32_t index, uint32_t events)
{
    struct epoll_event event = make_event(source, index, events);
    return epoll_ctl(epoll_fd, EPOLL_CTL_ADD, fd, &event) == 0;
}

void change_watch(int fd, enum source source, uint32_t index, uint32_t events)
{
    struct epoll_event event = make_event(source, index, events);
    epoll_ctl(epoll_fd, EPOLL_CTL_MOD, fd, &event);
}

void unwatch(int fd)
{
    epoll_ctl(epoll_fd, EPOLL_CTL_DEL, fd, NULL);
}

void close_fd(int *fd)
{
    if (*fd >= 0)
        close(*fd);
    *fd = -1;
}

uint64_t now_ns(clockid_t clock)
{
    struct timespec now;
    clock_gettime(clock, &now);
    return (uint64_t)now.tv_sec * 1000000000u + (uint64_t)now.tv_nsec;
}
