#include "events.h"

#include <errno.h>

int epoll_fd;

int watch(enum source source, int socket, uint32_t wanted, const struct flow *flow)
{
    uint64_t data = (uint64_t)source << 48;
    data |= flow != NULL ? (uint64_t)flow->generation << 32 | flow_number(flow) : (uint32_t)socket;
    struct epoll_event event = {.events = wanted, .data.u64 = data};
    if (epoll_ctl(epoll_fd, EPOLL_CTL_ADD, socket, &event) == 0)
        return 0;
    return errno == EEXIST ? epoll_ctl(epoll_fd, EPOLL_CTL_MOD, socket, &event) : -1;
}
