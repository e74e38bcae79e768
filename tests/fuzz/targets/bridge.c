/* The bridge of a virtual machine: all that a guest can send, while the agent has execs and streams.
 *
 * The input says what the guest and the agent do. No ring may grow or get an invalid header, the agent gets
 * only valid events, and the bridge loses no descriptor.
 */
#include "../../../prism_agent/guest/supervisor/src/vm/bridge.c"

#include <setjmp.h>
#include <sys/mman.h>

#include "../../../prism_agent/guest/supervisor/src/vm/channel.c"
#include "../../../prism_agent/guest/supervisor/src/vm/streams.c"
#include "../input.h"

enum { OWN_STREAMS = 4, FILES_MAX = 96, RING_BYTES = RING_HEADER_BYTES + RING_BYTES_MIN };

static struct input input;
static jmp_buf ended;
/* The other ends of the channel, of the agent's connection, and of its streams. */
static int guest, agent, peers[OWN_STREAMS];
static char data_of_frame[CHANNEL_DATA_MAX];

void fuzz_exit(int status)
{
    (void)status;
    longjmp(ended, 1);
}

static int open_pair(int type, int *other)
{
    int ends[2];
    if (socketpair(AF_UNIX, type | SOCK_CLOEXEC | SOCK_NONBLOCK, 0, ends) != 0)
        abort();
    *other = ends[1];
    return ends[0];
}

/* ── Steps ── */

static void begin_exec(uint8_t step)
{
    struct message request = {PRISM_MAGIC, REQUEST_EXEC, 1 + (step >> 3 & 3), 0, take_byte(&input)};
    int fds[EXEC_FDS] = {memfd_create("spec", MFD_CLOEXEC), memfd_create("ring", MFD_CLOEXEC), -1, -1};
    bool has_pipe = request.b & EXEC_STDIN && !(request.b & EXEC_TERMINAL);
    if (ftruncate(fds[1], RING_BYTES) != 0 || (has_pipe && pipe2(&fds[2], O_CLOEXEC) != 0))
        abort();
    handle_agent_request(&request, fds, has_pipe ? 4 : 2);
    for (int i = 0; i < EXEC_FDS; i++)
        close_fd(&fds[i]);
}

static void use_stream(uint8_t step)
{
    int *peer = &peers[step >> 3 & 3];
    uint32_t id = find_free_stream();
    if (*peer < 0 && id < 2 * OWN_STREAMS)
        open_stream(id, open_pair(SOCK_STREAM, peer), STREAM_READS | STREAM_WRITES | STREAM_OPENS, 0);
    else if (step & 32)
        close_fd(peer);
    else if (step & 64)
        send(*peer, "port", 4, MSG_NOSIGNAL);
    else
        recv(*peer, data_of_frame, sizeof data_of_frame, 0);
}

/* Send a frame whose size is right. Zeros fill it up to one of the sizes that the bridge looks for. */
static void send_from_guest(uint8_t step)
{
    static const size_t sizes[] = {0, 1, sizeof(struct message), sizeof(struct ring_header),
                                   sizeof(struct guest_status), 1000, CHANNEL_DATA_MAX - 1, CHANNEL_DATA_MAX};
    struct frame frame = {.kind = take_byte(&input), .bytes = (uint32_t)sizes[step >> 3 & 7]};
    frame.id = take_byte(&input);
    size_t size;
    const uint8_t *piece = take_piece(&input, &size);
    memset(data_of_frame, 0, frame.bytes);
    memcpy(data_of_frame, piece, size < frame.bytes ? size : frame.bytes);
    send(guest, &frame, sizeof frame, MSG_NOSIGNAL);
    send(guest, data_of_frame, frame.bytes, MSG_NOSIGNAL);
}

static void take_step(void)
{
    static const uint32_t kinds[] = {REQUEST_HELLO, REQUEST_FORGET, REQUEST_CLOSE_STDIN, REQUEST_WAIT};
    uint8_t step = take_byte(&input);
    size_t size;
    const uint8_t *piece;
    switch (step & 7) {
    case 0:
        begin_exec(step);
        break;
    case 1:
        handle_agent_request(&(struct message){PRISM_MAGIC, kinds[step >> 5 & 3], 1 + (step >> 3 & 3), 0, 0}, NULL, 0);
        break;
    case 2:
        use_stream(step);
        break;
    case 3:
        piece = take_piece(&input, &size);
        send(guest, piece, size, MSG_NOSIGNAL);
        break;
    default:
        send_from_guest(step);
    }
}

static void handle_events(void)
{
    struct epoll_event events[16];
    read_channel();
    int count = epoll_wait(epoll_fd, events, 16, 0);
    for (int i = 0; i < count; i++)
        if (events[i].data.u64 >> 32 == SOURCE_STREAM)
            handle_stream_event((uint32_t)events[i].data.u64, events[i].events);
    send_updates();
    flush_channel();
    while (recv(guest, data_of_frame, sizeof data_of_frame, 0) > 0)
        ;
}

static void check(void)
{
    struct message event;
    struct stat file;
    for (ssize_t size; (size = recv(agent, &event, sizeof event, MSG_TRUNC)) > 0;)
        if (size != sizeof event || event.magic != PRISM_MAGIC || event.kind > EVENT_PORTS)
            abort();
    for (const struct exec *exec = execs; exec < execs + EXECS_MAX; exec++) {
        const struct ring_header *ring = &exec->header;
        if (exec->used && (fstat(exec->ring, &file) != 0 || file.st_size != RING_BYTES ||
                           ring->capacity != RING_BYTES_MIN || ring->head - ring->tail > ring->capacity ||
                           ring->state > STATE_DRAINED || exec->pid > 0))
            abort(); /* With a pid, the bridge would send signals on the node. */
    }
    if (fstat(status_fd, &file) != 0 || file.st_size > (off_t)sizeof(struct guest_status))
        abort();
}

static int count_files(void)
{
    int count = 0;
    for (int fd = 3; fd < FILES_MAX; fd++)
        count += fcntl(fd, F_GETFD) >= 0;
    return count;
}

static void reset(void)
{
    for (struct exec *exec = execs; exec < execs + EXECS_MAX; exec++)
        if (exec->used) {
            end_stdin(exec);
            forget_exec(exec);
        }
    for (struct stream *stream = streams; stream < streams + STREAMS_MAX; stream++)
        if (stream->used) {
            close_stream(stream);
            stream->used = false;
        }
    for (int i = 0; i < OWN_STREAMS; i++)
        close_fd(&peers[i]);
    drop_connection();
    close_fd(&agent);
    close_fd(&guest);
    close_fd(&channel_fd);
    received_bytes = unsent_begin = unsent_end = hellos = 0;
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    input = (struct input){data, data + size};
    if (epoll_fd < 0) {
        epoll_fd = epoll_create1(EPOLL_CLOEXEC);
        status_fd = memfd_create("status", MFD_CLOEXEC);
        console_fd = -1;
        signal(SIGPIPE, SIG_IGN);
    }
    int before = count_files();
    memset(peers, -1, sizeof peers);
    channel_fd = open_pair(SOCK_STREAM, &guest);
    connection_fd = open_pair(SOCK_SEQPACKET, &agent);
    watch(connection_fd, SOURCE_CONNECTION, 0, EPOLLIN);
    if (setjmp(ended) == 0)
        while (input.next < input.end) {
            take_step();
            handle_events();
            check();
        }
    check();
    reset();
    if (count_files() != before)
        abort(); /* The bridge has lost a descriptor. */
    return 0;
}
