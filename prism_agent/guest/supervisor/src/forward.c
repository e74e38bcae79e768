#define _GNU_SOURCE
#include "forward.h"

#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "epoll.h"
#include "shared_directory.h"
#include "state.h"

#define FORWARDS_MAX 256
#define BACKLOG 256
#define BUFFER_BYTES (16 * 1024)
/* The length of a frame that aborts the connection. Any length above FRAME_BYTES_MAX does. */
#define FRAME_ABORT UINT32_MAX
/* Time for the agent to read the last frame of a port that has failed. */
#define LINGER_NS 1000000000

/* One socket of a forward, and data that was read from it and not yet written to the other one. */
struct endpoint {
    int fd;
    uint32_t events; /* events that it is watched for; 0: not in the epoll set */
    size_t begin, end;
    bool finished; /* it sends no more data */
    char bytes[BUFFER_BYTES];
};

enum { AGENT = 0, PORT = 1 };

static struct forward {
    bool used, connecting;
    bool watch_failed; /* epoll failed for a socket: close the forward after the current event */
    /* The port takes no more data. The agent's data is discarded, because a failed write would make
     * the agent lose the frames that it has not read yet. */
    bool port_failed;
    uint64_t linger_end_ns; /* data of the agent after this time closes the forward; 0: not set */
    /* The target address of a connection from another sandbox; 0 if the connection comes from the
     * agent. */
    uint32_t peer_address;
    /* The fallback address, if the connection is refused; 0 if there is none. */
    uint32_t next_address;
    int family;
    int mode; /* enum forward_mode, or 0. A listener is `connecting` for its whole life. */
    uint16_t port;
    struct endpoint endpoints[2];
    /* The agent's current frame: its length, and later the number of bytes still to come. */
    uint32_t frame;
    size_t frame_got; /* bytes received of the 4 bytes of the length */
} forwards[FORWARDS_MAX];

static void watch_endpoint(struct forward *forward, int which, uint32_t events)
{
    struct endpoint *endpoint = &forward->endpoints[which];
    uint32_t index = (uint32_t)(forward - forwards) * 2 + (uint32_t)which;
    if (endpoint->events == events)
        return;
    /* A socket without events must leave the epoll set: epoll always reports EPOLLHUP, again and
     * again. */
    if (endpoint->events)
        unwatch(endpoint->fd);
    endpoint->events = events;
    if (events && !watch(endpoint->fd, SOURCE_FORWARD, index, events)) {
        endpoint->events = 0;
        forward->watch_failed = true;
    }
}

static void close_forward(struct forward *forward, bool aborted)
{
    struct linger reset = {.l_onoff = 1, .l_linger = 0};
    /* With this option close() resets the connection. */
    if (aborted && forward->endpoints[PORT].fd >= 0)
        setsockopt(forward->endpoints[PORT].fd, SOL_SOCKET, SO_LINGER, &reset, sizeof reset);
    for (int which = 0; which < 2; which++) {
        watch_endpoint(forward, which, 0);
        close_fd(&forward->endpoints[which].fd);
    }
    forward->used = false;
}

void abort_forwards(void)
{
    for (struct forward *forward = forwards; forward < forwards + FORWARDS_MAX; forward++)
        if (forward->used)
            close_forward(forward, true);
}

/* Close a forward whose sockets could not be added to epoll. Without events, it would hang
 * forever. */
static void close_if_unwatched(struct forward *forward)
{
    unsigned char status = ENOMEM;
    if (!forward->used || !forward->watch_failed)
        return;
    if (forward->connecting && write(forward->endpoints[AGENT].fd, &status, 1) != 1) {
        /* The agent has closed its socket, so it does not need the status. */
    }
    close_forward(forward, true);
}

/* ── connecting ───────────────────────────────────────────────────────────────────────────── */

/* Begin to connect to the port. Returns 0 or an errno, usually EINPROGRESS. */
static int connect_to_port(struct forward *forward)
{
    struct sockaddr_in ipv4 = {.sin_family = AF_INET, .sin_port = htons(forward->port),
                               .sin_addr.s_addr = forward->peer_address ?: htonl(INADDR_LOOPBACK)};
    struct sockaddr_in6 ipv6 = {.sin6_family = AF_INET6, .sin6_port = htons(forward->port),
                                .sin6_addr = IN6ADDR_LOOPBACK_INIT};
    bool is_ipv4 = forward->family == AF_INET;
    int fd = socket(forward->family, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    forward->endpoints[PORT].fd = fd;
    if (fd < 0)
        return errno;
    return connect(fd, is_ipv4 ? (struct sockaddr *)&ipv4 : (struct sockaddr *)&ipv6,
                   is_ipv4 ? sizeof ipv4 : sizeof ipv6) == 0 ? 0 : errno;
}

static void update_watches(struct forward *forward);

/* Continue after connect() to the port returned `error`, or completed with it. */
static void handle_connect_result(struct forward *forward, int error)
{
    int yes = 1;
    if (error == ECONNREFUSED && forward->family == AF_INET && !forward->peer_address) {
        /* A program that listens on "localhost" may use only 127.0.0.1 or only ::1, so try both. */
        watch_endpoint(forward, PORT, 0);
        close_fd(&forward->endpoints[PORT].fd);
        forward->family = AF_INET6;
        error = connect_to_port(forward);
        error = error == 0 || error == EINPROGRESS ? error : ECONNREFUSED;
    }
    if (error == ECONNREFUSED && forward->next_address) {
        watch_endpoint(forward, PORT, 0);
        close_fd(&forward->endpoints[PORT].fd);
        forward->peer_address = forward->next_address;
        forward->next_address = 0;
        error = connect_to_port(forward);
    }
    if (error == EINPROGRESS) {
        watch_endpoint(forward, PORT, EPOLLOUT);
        watch_endpoint(forward, AGENT, forward->peer_address ? 0 : EPOLLIN);
        return;
    }
    unsigned char status = (unsigned char)error;
    forward->connecting = false;
    if ((!forward->peer_address && write(forward->endpoints[AGENT].fd, &status, 1) != 1) || error) {
        close_forward(forward, false);
        return;
    }
    setsockopt(forward->endpoints[PORT].fd, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes);
    update_watches(forward);
}

/* Open the listening socket. Returns 0 or an errno. */
static int listen_on_port(struct forward *forward)
{
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(forward->port),
                                  .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    int fd = forward->endpoints[PORT].fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    return fd < 0 || setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int)) != 0 ||
           bind(fd, (struct sockaddr *)&address, sizeof address) != 0 || listen(fd, BACKLOG) != 0 ||
           write(forward->endpoints[AGENT].fd, "", 1) != 1 ? errno : 0;
}

/* Watch a copy of the socket that listens on the port. Returns 0 or an errno. */
static int wait_for_program(struct forward *forward)
{
    for (const struct forward *other = forwards; other < forwards + FORWARDS_MAX; other++)
        if (other->used && other->mode == FORWARD_LISTEN && other->port == forward->port) {
            if ((forward->endpoints[PORT].fd = fcntl(other->endpoints[PORT].fd, F_DUPFD_CLOEXEC, 0)) < 0)
                return errno;
            watch_endpoint(forward, PORT, EPOLLIN);
            return 0;
        }
    return ENOTCONN;
}

static void accept_program(struct forward *forward)
{
    int fd = accept4(forward->endpoints[PORT].fd, NULL, NULL, SOCK_CLOEXEC | SOCK_NONBLOCK);
    int error = fd < 0 ? errno : 0;
    if (error == EAGAIN || error == EINTR || error == ECONNABORTED)
        return;
    watch_endpoint(forward, PORT, 0);
    close_fd(&forward->endpoints[PORT].fd);
    forward->endpoints[PORT].fd = fd;
    handle_connect_result(forward, error);
}

static void continue_connecting(struct forward *forward, int which)
{
    struct sockaddr_storage peer;
    socklen_t length = sizeof peer;
    int fd = forward->endpoints[PORT].fd, error = 0;
    char byte;
    if (which == AGENT) {
        /* The agent sends nothing before it has the status byte, so it has closed its socket. */
        if (recv(forward->endpoints[AGENT].fd, &byte, 1, MSG_PEEK | MSG_DONTWAIT) >= 0 || errno != EAGAIN)
            close_forward(forward, true);
        return;
    }
    if (forward->mode == FORWARD_ACCEPT)
        accept_program(forward);
    if (forward->mode)
        return;
    socklen_t size = sizeof error;
    if (getsockopt(fd, SOL_SOCKET, SO_ERROR, &error, &size) != 0)
        error = errno;
    if (!error && getpeername(fd, (struct sockaddr *)&peer, &length) != 0)
        return;
    handle_connect_result(forward, error);
}

/* ── copying ──────────────────────────────────────────────────────────────────────────────── */

/* Write the buffered data of `from` to `to`. Returns false if `to` is closed. */
static bool flush(struct endpoint *from, const struct endpoint *to)
{
    while (from->begin < from->end) {
        ssize_t done = write(to->fd, from->bytes + from->begin, from->end - from->begin);
        if (done < 0 && errno == EINTR)
            continue;
        if (done < 0 && errno == EAGAIN)
            return true;
        if (done <= 0)
            return false;
        from->begin += (size_t)done;
    }
    from->begin = from->end = 0;
    return true;
}

/* Read from the port, and put the data, its end or its failure into a frame. */
static void read_port(struct forward *forward, struct endpoint *port)
{
    struct frame_header frame;
    ssize_t got = read(port->fd, port->bytes + sizeof frame, sizeof port->bytes - sizeof frame);
    if (got < 0 && (errno == EAGAIN || errno == EINTR))
        return;
    /* After a write has taken the error, a reset looks like the normal end of the data. */
    forward->port_failed |= got < 0;
    port->finished = got <= 0;
    frame.bytes = got > 0 ? (uint32_t)got : forward->port_failed ? FRAME_ABORT : 0;
    memcpy(port->bytes, &frame, sizeof frame);
    port->end = sizeof frame + (got > 0 ? (size_t)got : 0);
}

/* Read the length or the data of a frame from the agent. Returns false if the connection was
 * aborted. */
static bool read_agent(struct forward *forward, struct endpoint *agent)
{
    bool in_length = forward->frame_got < sizeof forward->frame;
    char *to = in_length ? (char *)&forward->frame + forward->frame_got : agent->bytes;
    size_t wanted = in_length                              ? sizeof forward->frame - forward->frame_got
                    : forward->frame < sizeof agent->bytes ? forward->frame
                                                           : sizeof agent->bytes;
    ssize_t got = read(agent->fd, to, wanted);
    if (got < 0)
        return errno == EAGAIN || errno == EINTR;
    /* The agent must send a frame of length 0 before it closes, and no data after that frame. */
    if (got == 0 || agent->finished)
        return false;
    if (!in_length) {
        agent->end = (size_t)got;
        forward->frame -= (uint32_t)got;
        forward->frame_got = forward->frame > 0 ? sizeof forward->frame : 0;
        return true;
    }
    forward->frame_got += (size_t)got;
    if (forward->frame_got < sizeof forward->frame)
        return true;
    if (forward->frame == 0) {
        agent->finished = true;
        forward->frame_got = 0;
        shutdown(forward->endpoints[PORT].fd, SHUT_WR);
    }
    return forward->frame <= FRAME_BYTES_MAX;
}

/* Return whether the agent has received everything from the port, including the last frame. Only
 * then may the agent close its socket without aborting the connection. Data that it sent before is
 * still written to the port. */
static bool agent_has_all(const struct endpoint *port)
{
    return port->finished && port->begin == port->end;
}

/* Write the agent's buffered data to the port, or discard it. Returns false if the forward must be
 * closed. */
static bool write_port(struct forward *forward)
{
    struct endpoint *agent = &forward->endpoints[AGENT], *port = &forward->endpoints[PORT];
    forward->port_failed = forward->port_failed || !flush(agent, port);
    if (!forward->port_failed || agent->begin == agent->end)
        return true;
    agent->begin = agent->end = 0;
    if (!agent_has_all(port))
        return true;
    if (!forward->linger_end_ns)
        forward->linger_end_ns = now_ns(CLOCK_MONOTONIC) + LINGER_NS;
    return now_ns(CLOCK_MONOTONIC) < forward->linger_end_ns;
}

/* Watch each socket for the events that it needs next, or close the forward if both sides have
 * finished. */
static void update_watches(struct forward *forward)
{
    struct endpoint *agent = &forward->endpoints[AGENT], *port = &forward->endpoints[PORT];
    bool to_port = agent->begin < agent->end, to_agent = port->begin < port->end;
    if (agent->finished && port->finished && !to_port && !to_agent) {
        close_forward(forward, false);
        return;
    }
    watch_endpoint(forward, AGENT, (!to_port ? EPOLLIN : agent_has_all(port) ? 0 : EPOLLRDHUP) |
                                     (to_agent ? EPOLLOUT : 0));
    watch_endpoint(forward, PORT, (to_agent || port->finished ? 0 : EPOLLIN) | (to_port ? EPOLLOUT : 0));
}

void handle_forward_event(uint32_t index, uint32_t events)
{
    struct forward *forward = &forwards[index / 2];
    struct endpoint *agent = &forward->endpoints[AGENT], *port = &forward->endpoints[PORT];
    if (!forward->used)
        return;
    if (forward->connecting) {
        continue_connecting(forward, (int)(index % 2));
        close_if_unwatched(forward);
        return;
    }
    bool ok = write_port(forward) && flush(port, agent);
    if (index % 2 == AGENT && events & (EPOLLRDHUP | EPOLLHUP) && agent->begin < agent->end &&
        !agent_has_all(port))
        ok = false;
    if (ok && index % 2 == AGENT && agent->begin == agent->end)
        ok = read_agent(forward, agent) && write_port(forward);
    if (ok && index % 2 == PORT && port->begin == port->end && !port->finished) {
        read_port(forward, port);
        ok = flush(port, agent);
    }
    if (ok)
        update_watches(forward);
    else
        close_forward(forward, true);
    close_if_unwatched(forward);
}

static struct forward *find_free_forward(void)
{
    for (int i = 0; i < FORWARDS_MAX; i++)
        if (!forwards[i].used)
            return &forwards[i];
    return NULL;
}

static int mode_of(int64_t port)
{
    return port & FORWARD_LISTEN ? FORWARD_LISTEN : (int)(port & FORWARD_ACCEPT);
}

/* Return 0 if a new forward to a port is possible now, or else an errno. */
static int check_forward(int64_t port)
{
    port -= mode_of(port);
    return terminating ? ESHUTDOWN : port < 1 || port > UINT16_MAX ? EINVAL : find_free_forward() ? 0 : ENOBUFS;
}

int start_forward(const struct message *request)
{
    int error = shared_directory ? check_forward(request->a) : EOPNOTSUPP;
    if (error)
        return error;
    int fd = connect_to_agent(request->exec);
    return fd < 0 ? ECONNREFUSED : forward_socket(&fd, request->a);
}

static struct forward *begin_forward(int fd, int64_t port, uint32_t peer_address)
{
    struct forward *forward = find_free_forward();
    forward->used = forward->connecting = true;
    forward->peer_address = peer_address;
    forward->next_address = 0;
    forward->watch_failed = forward->port_failed = false;
    forward->linger_end_ns = 0;
    forward->family = AF_INET;
    forward->port = (uint16_t)port;
    forward->mode = mode_of(port);
    forward->frame = 0;
    forward->frame_got = 0;
    for (int which = 0; which < 2; which++) {
        struct endpoint *endpoint = &forward->endpoints[which];
        endpoint->fd = which == AGENT ? fd : -1;
        endpoint->events = 0;
        endpoint->begin = endpoint->end = 0;
        endpoint->finished = false;
    }
    fcntl(fd, F_SETFL, O_NONBLOCK);
    return forward;
}

int forward_from_peer(int *socket, int64_t port, uint32_t address, uint32_t next_address)
{
    int error = check_forward(port);
    if (error)
        return error;
    struct forward *forward = begin_forward(*socket, port, address);
    forward->next_address = next_address;
    *socket = -1;
    if (!forward->mode)
        handle_connect_result(forward, connect_to_port(forward));
    else if ((error = forward->mode == FORWARD_LISTEN ? listen_on_port(forward) : wait_for_program(forward)))
        handle_connect_result(forward, error);
    else
        watch_endpoint(forward, AGENT, EPOLLIN);
    close_if_unwatched(forward);
    return 0;
}

int forward_socket(int *socket, int64_t port)
{
    return forward_from_peer(socket, port, 0, 0);
}

int forward_accepted(int framed, int accepted)
{
    if (!find_free_forward())
        return ENOBUFS;
    struct forward *forward = begin_forward(framed, 0, INADDR_NONE);
    forward->endpoints[PORT].fd = accepted;
    handle_connect_result(forward, 0);
    close_if_unwatched(forward);
    return 0;
}
