/* The supervisor of a sandbox: requests, specs of execs, and what their programs do.
 *
 * Its main loop runs unchanged. It gets its events from here, one step of the input after the other. No
 * program is started: fork() returns the number of an imagined process, whose steps the input says too.
 */
#include "../../../prism_agent/guest/supervisor/src/supervisor.c"

#include <dirent.h>
#include <errno.h>
#include <poll.h>
#include <setjmp.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/wait.h>

#include "../../../prism_agent/guest/supervisor/src/start.h"
#include "../input.h"

enum { CHILDREN_MAX = 4, FIRST_PID = 5000000, FILES_MAX = 160, LAST_ROUNDS = 3 };

static struct input input;
static jmp_buf end;
static int agent = -1, last_rounds;

/* An imagined process, with the write ends of its stdout, its stderr and the pipe for errors of execve(). */
static struct child {
    int ends[3];
    bool is_running, is_ending;
} children[CHILDREN_MAX], *newest;
static int made[3], made_count;

/* ── Functions of the system, as programs.py replaces them ── */

int fuzz_pipe2(int ends[2], int flags)
{
    /* An imagined program must not wait until its output is read. */
    int result = (int)syscall(SYS_pipe2, ends, flags | O_NONBLOCK);
    made[made_count++ % 3] = ends[1];
    return result;
}

pid_t fuzz_fork(void)
{
    for (int number = 0; number < CHILDREN_MAX; number++) {
        struct child *child = &children[number];
        if (child->is_running)
            continue;
        newest = child;
        *child = (struct child){.ends = {-1, -1, -1}, .is_running = true};
        /* With a terminal there is only the last pipe. */
        for (int i = 0; i < made_count; i++)
            child->ends[3 - made_count + i] = fcntl(made[i], F_DUPFD_CLOEXEC, 3);
        return FIRST_PID + number;
    }
    errno = EAGAIN;
    return -1;
}

static void end_child(struct child *child)
{
    for (int i = 0; i < 3 && child->is_running; i++)
        close_fd(&child->ends[i]);
    child->is_running = child->is_ending = false;
}

int fuzz_kill(pid_t pid, int signal)
{
    int number = abs(pid) - FIRST_PID;
    errno = ESRCH;
    if (number < 0 || number >= CHILDREN_MAX || !children[number].is_running)
        return -1;
    children[number].is_ending |= signal == SIGKILL;
    return 0;
}

pid_t fuzz_waitpid(pid_t pid, int *status, int options)
{
    (void)pid, (void)options;
    for (int i = 0; i < CHILDREN_MAX; i++)
        if (children[i].is_ending) {
            end_child(&children[i]);
            *status = take_byte(&input) << 8 | (take_byte(&input) & 15);
            return FIRST_PID + i;
        }
    return 0;
}

int fuzz_waitid(idtype_t kind, id_t id, siginfo_t *info, int options)
{
    (void)kind, (void)id, (void)info, (void)options;
    return 0;
}

DIR *fuzz_opendir(const char *path)
{
    (void)path;
    return NULL; /* The processes of this machine. */
}

/* /proc/net/tcp has what the input says. */
FILE *fuzz_fopen(const char *path, const char *mode)
{
    (void)path;
    size_t size;
    const uint8_t *text = take_piece(&input, &size);
    return size == 0 ? NULL : fmemopen((void *)text, size, mode);
}

/* The supervisor waits until a program was executed. */
int fuzz_poll(struct pollfd *sources, nfds_t count, int timeout)
{
    if (timeout == 0) /* It only looks for the end of a pipe. */
        return (int)syscall(SYS_ppoll, sources, count, &(struct timespec){0}, NULL, 0);
    int error = take_byte(&input);
    if (error && write(newest->ends[2], &error, sizeof error) < 0)
        abort();
    sources[0].revents = POLLIN;
    return 1;
}

void fuzz_exit(int status)
{
    (void)status;
    longjmp(end, 1);
}

/* ── Steps ── */

static void connect_agent(void)
{
    int ends[2];
    close_fd(&agent);
    drop_connection();
    if (socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC | SOCK_NONBLOCK, 0, ends) != 0)
        abort();
    agent = ends[0];
    connection_fd = ends[1];
    watch(connection_fd, SOURCE_CONNECTION, 0, EPOLLIN);
}

static void send_request(const void *data, size_t size, const int *fds, size_t count)
{
    union {
        char bytes[CMSG_SPACE(8 * sizeof(int))];
        struct cmsghdr align;
    } control = {0};
    struct iovec vector = {(void *)(uintptr_t)data, size};
    struct msghdr header = {.msg_iov = &vector, .msg_iovlen = 1};
    if (count > 0) {
        header.msg_control = &control;
        header.msg_controllen = CMSG_SPACE(count * sizeof(int));
        struct cmsghdr *rights = CMSG_FIRSTHDR(&header);
        *rights = (struct cmsghdr){CMSG_LEN(count * sizeof(int)), SOL_SOCKET, SCM_RIGHTS};
        memcpy(CMSG_DATA(rights), fds, count * sizeof(int));
    }
    sendmsg(agent, &header, MSG_NOSIGNAL);
}

static int64_t take_number(void)
{
    uint8_t first = take_byte(&input);
    if (first < 200)
        return first;
    int64_t number = 0;
    for (int i = 0; i < 8; i++)
        number = (int64_t)((uint64_t)number << 8 | take_byte(&input));
    return number;
}

/* Start a program. The piece is its spec, perhaps without a header. */
static void send_exec(uint8_t step)
{
    struct message request = {PRISM_MAGIC, REQUEST_EXEC, take_byte(&input) & 15, take_number(), take_number()};
    int fds[8] = {memfd_create("spec", MFD_CLOEXEC), memfd_create("ring", MFD_CLOEXEC)};
    size_t count = 2, size;
    struct spec_header header = {PRISM_MAGIC, take_byte(&input), take_byte(&input), 0};
    const uint8_t *spec = take_piece(&input, &size);
    header.bytes = (uint32_t)size;
    if ((!(step & 8) && write(fds[0], &header, sizeof header) < 0) || write(fds[0], spec, size) < 0)
        abort();
    if (ftruncate(fds[1], step & 16 ? take_number() : RING_HEADER_BYTES + RING_BYTES_MIN) != 0) {
        /* No file can have this size: the ring is empty. */
    }
    if (request.b & EXEC_STDIN && !(request.b & EXEC_TERMINAL) && syscall(SYS_pipe2, fds + 2, O_CLOEXEC) == 0)
        count = 4;
    int first = step & 64 ? 1 : 0; /* The wrong file comes first. */
    int sent[] = {fds[first], fds[!first], fds[2], fds[3]};
    send_request(&request, sizeof request, sent, step & 32 ? count - 1 : count);
    for (size_t i = 0; i < count; i++)
        close(fds[i]);
}

static void read_events(void)
{
    union {
        char bytes[CMSG_SPACE(sizeof(int))];
        struct cmsghdr align;
    } control;
    struct message event;
    struct iovec vector = {&event, sizeof event};
    for (;;) {
        struct msghdr header = {.msg_iov = &vector, .msg_iovlen = 1, .msg_control = &control,
                                .msg_controllen = sizeof control.bytes};
        ssize_t size = recvmsg(agent, &header, MSG_CMSG_CLOEXEC);
        if (size <= 0)
            return;
        if (size != sizeof event || event.magic != PRISM_MAGIC || event.kind > EVENT_REMOVED)
            abort();
        if (CMSG_FIRSTHDR(&header))
            close(*(int *)CMSG_DATA(CMSG_FIRSTHDR(&header)));
    }
}

static void take_step(void)
{
    static const char output[64 * 1024];
    size_t size;
    const uint8_t *data;
    uint8_t step = take_byte(&input);
    struct child *child = &children[(step >> 4) % CHILDREN_MAX];
    made_count = 0;
    switch (step & 7) {
    case 0:
    case 1:
        send_exec(step);
        break;
    case 2:
    case 3: {
        struct message request = {PRISM_MAGIC, take_byte(&input), take_byte(&input) & 15, take_number(),
                                  take_number()};
        send_request(&request, sizeof request, NULL, 0);
        break;
    }
    case 4:
        data = take_piece(&input, &size);
        send_request(data, size, (int[]){0, 0, 0, 0, 0, 0, 0, 0}, step >> 3 & 7);
        break;
    case 5:
        size = (size_t)take_byte(&input) * 250;
        if (child->is_running && child->ends[step >> 3 & 1] >= 0)
            write(child->ends[step >> 3 & 1], output, size);
        break;
    case 6:
        child->is_ending = child->is_running;
        reap_children();
        break;
    default:
        if (step & 8)
            connect_agent();
        read_events();
    }
}

/* Check that each process belongs to an exec, and that no exec writes more than it may. */
static void check_execs(void)
{
    static uint64_t heads[EXECS_MAX];
    bool is_known[CHILDREN_MAX] = {false};
    for (int i = 0; i < EXECS_MAX; i++) {
        const struct exec *exec = &execs[i];
        const struct ring_header *ring = &exec->header;
        if (exec->used && exec->pid > 0)
            is_known[exec->pid - FIRST_PID] = true;
        if (exec->used && (ring->head - ring->tail > ring->capacity ||
                           (exec->window >= 0 && ring->head > heads[i] && ring->head > (uint64_t)exec->window)))
            abort();
        heads[i] = exec->used ? ring->head : 0;
    }
    for (int i = 0; i < CHILDREN_MAX; i++)
        if (children[i].is_running && !is_known[i])
            abort();
}

int fuzz_epoll_wait(int epoll, struct epoll_event *events, int count, int timeout)
{
    (void)timeout;
    check_execs();
    if (input.next < input.end)
        take_step();
    else if (last_rounds-- == 0)
        longjmp(end, 1);
    return (int)syscall(SYS_epoll_pwait, epoll, events, count, 0, NULL, 0);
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
    for (int i = 0; i < CHILDREN_MAX; i++)
        end_child(&children[i]);
    for (int i = 0; i < EXECS_MAX; i++) {
        if (execs[i].used)
            forget_exec(&execs[i]);
        forget_groups(i);
    }
    memset(execs, 0, sizeof execs);
    terminating = false;
    lease_end_ns = 0;
    set_rate(0);
    drop_connection();
    close_fd(&agent);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    input = (struct input){data, data + size};
    last_rounds = LAST_ROUNDS;
    if (epoll_fd < 0) {
        epoll_fd = epoll_create1(EPOLL_CLOEXEC);
        signal_fd = -1;
        open_files_max = 1024;
        signal(SIGPIPE, SIG_IGN);
    }
    int before = count_files();
    connect_agent();
    if (setjmp(end) == 0)
        serve();
    reset();
    if (count_files() != before)
        abort(); /* The supervisor has lost a descriptor. */
    return 0;
}
