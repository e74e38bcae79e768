/* Connections to ports of a sandbox with its own kernel (prism_agent/guest/supervisor/src/forward.c).
 *
 * The input says what the agent and the program at the port do. Data must arrive unchanged in both directions,
 * unless the agent breaks the protocol.
 */
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "../../../prism_agent/guest/supervisor/src/epoll.h"
#include "../../../prism_agent/guest/supervisor/src/forward.h"
#include "../../../prism_agent/guest/supervisor/src/state.h"
#include "../input.h"

enum { SOCKET_BYTES = 4096, FILES_MAX = 64, DATA_MAX = 255 * 128, LAST_ROUNDS = 10000 };

/* The other ends of a connection, and the bytes that passed through it, modulo 256. */
static int agent, port;
static uint8_t agent_sent, agent_received, port_sent, port_received;
static bool is_damaged, is_slow, is_refused;
/* Of the frame that the agent reads: its length, and what is missing of it. The first byte is a status. */
static uint32_t frame;
static size_t header_bytes, frame_left;
static bool has_status;

static int open_pair(int *other)
{
    int ends[2], size = SOCKET_BYTES;
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, ends) != 0)
        abort();
    for (int i = 0; i < 2; i++)
        setsockopt(ends[i], SOL_SOCKET, SO_SNDBUF, &size, sizeof size);
    close_fd(other);
    *other = ends[1];
    return ends[0];
}

/* ── Instead of shared_directory.c, and of functions as programs.py replaces them ── */

int connect_to_agent(uint64_t number)
{
    return number == 0 ? -1 : open_pair(&agent);
}

int fuzz_connect(int socket, const struct sockaddr *address, socklen_t length)
{
    (void)address, (void)length;
    int made = open_pair(&port);
    if (dup2(made, socket) < 0 || close(made) != 0)
        abort();
    errno = is_refused ? ECONNREFUSED : EINPROGRESS;
    return is_refused || is_slow ? -1 : 0;
}

/* ── Steps ── */

static void fill(uint8_t *data, size_t size, uint8_t first)
{
    for (size_t i = 0; i < size; i++)
        data[i] = (uint8_t)(first + i);
}

/* Send a frame of the agent. Without room for all of it, the rest never comes. */
static void send_frame(uint32_t size)
{
    uint8_t data[sizeof size + DATA_MAX];
    memcpy(data, &size, sizeof size);
    fill(data + sizeof size, size, agent_sent);
    ssize_t sent = send(agent, data, sizeof size + size, MSG_NOSIGNAL);
    is_damaged |= sent != (ssize_t)(sizeof size + size) || size == 0;
    agent_sent = (uint8_t)(agent_sent + size);
}

static void send_from_port(size_t size)
{
    uint8_t data[DATA_MAX];
    fill(data, size, port_sent);
    ssize_t sent = send(port, data, size, MSG_NOSIGNAL);
    port_sent = (uint8_t)(port_sent + (sent > 0 ? sent : 0));
}

static void read_at_port(size_t size)
{
    uint8_t data[DATA_MAX];
    ssize_t got = recv(port, data, size, 0);
    for (ssize_t i = 0; i < got && !is_damaged; i++)
        if (data[i] != port_received++)
            abort();
}

static void read_at_agent(size_t size)
{
    uint8_t data[DATA_MAX];
    ssize_t got = recv(agent, data, size, 0);
    for (ssize_t i = 0; i < got; i++)
        if (!has_status) {
            has_status = true;
        } else if (frame_left > 0) {
            frame_left--;
            if (data[i] != agent_received++)
                abort();
        } else {
            ((uint8_t *)&frame)[header_bytes++] = data[i];
            if (header_bytes < sizeof frame)
                continue;
            header_bytes = 0;
            frame_left = frame == UINT32_MAX ? 0 : frame; /* the port has failed */
            if (frame_left > FRAME_BYTES_MAX)
                abort();
        }
}

static bool handle_events(void)
{
    struct epoll_event events[8];
    int count = epoll_wait(epoll_fd, events, 8, 0);
    for (int i = 0; i < count; i++)
        handle_forward_event((uint32_t)events[i].data.u64, events[i].events);
    return count > 0;
}

static void take_step(struct input *input)
{
    uint8_t step = take_byte(input);
    size_t size, amount = take_byte(input) * (step & 128 ? 128u : 1u);
    const uint8_t *data;
    switch (step & 7) {
    case 0:
        send_frame((uint32_t)amount);
        break;
    case 1:
        send_from_port(amount);
        break;
    case 2:
        read_at_port(amount);
        break;
    case 3:
        read_at_agent(amount);
        break;
    case 4:
        shutdown(port, step & 8 ? SHUT_RDWR : SHUT_WR);
        break;
    case 5:
        close_fd(step & 8 ? &port : &agent);
        break;
    case 6:
        data = take_piece(input, &size);
        is_damaged = true;
        send(agent, data, size, MSG_NOSIGNAL);
        break;
    default:
        break;
    }
    handle_events();
}

static int count_files(void)
{
    int count = 0;
    for (int fd = 3; fd < FILES_MAX; fd++)
        count += fcntl(fd, F_GETFD) >= 0;
    return count;
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct input input = {data, data + size};
    if (epoll_fd < 0) {
        epoll_fd = epoll_create1(EPOLL_CLOEXEC);
        signal(SIGPIPE, SIG_IGN);
    }
    shared_directory = ".";
    int before = count_files();
    agent = port = -1;
    agent_sent = agent_received = port_sent = port_received = 0;
    header_bytes = frame_left = 0;
    uint8_t kind = take_byte(&input);
    is_slow = kind & 1;
    is_refused = kind & 2;
    is_damaged = has_status = false;
    start_forward(&(struct message){PRISM_MAGIC, REQUEST_FORWARD, kind & 4 ? 0 : 1, 80, 0});
    while (input.next < input.end)
        take_step(&input);
    close_fd(&agent);
    close_fd(&port);
    /* Each frame that is still in a socket can take a round. */
    for (int i = 0; i < LAST_ROUNDS && handle_events(); i++)
        continue;
    if (count_files() != before)
        abort(); /* The forward has lost a descriptor, or never ends. */
    return 0;
}
