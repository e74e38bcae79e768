/* prism-supervisor: the first process (PID 1) of every sandbox, and small programs that start a
 * sandbox.
 *
 *   prism-supervisor supervise LISTEN_FD OPEN_FILES_MAX PROCESSES_MAX ID   PID 1 of a sandbox
 *   prism-supervisor supervise DIRECTORY OPEN_FILES_MAX PROCESSES_MAX ID   PID 1, in gVisor
 *   prism-supervisor supervise bridge DESCRIPTORS - ID                     beside QEMU (vm/bridge.h)
 *   prism-supervisor boot                                                  in QEMU (vm/boot.h)
 *   prism-supervisor -q -- NAME                                            in QEMU (vm/modules.h)
 *   prism-supervisor wait SOCKET FIRST_ID                                  on the host (wait.h)
 *   prism-supervisor kill PID_NAMESPACE                                    on the host (kill.h)
 *   prism-supervisor root …                                                on the host (user_namespace.h)
 *   prism-supervisor scan [OPTION]                                         on the host (scan.h)
 *   prism-supervisor read DESCRIPTOR                                       on the host (plain_files.h)
 *
 * The supervisor starts execs, copies their output into ring files, reaps processes, and reports to
 * the agent. It keeps running when the agent ends. The next agent finds the listening socket by its
 * path, and reads output and exit statuses from the ring files.
 *
 * Code in the sandbox may run as the same user, and must not be able to manipulate this process. So
 * it is not dumpable, which prevents ptrace, /proc/1/fd and pidfd_getfd. As PID 1 it only receives
 * signals that it has a handler for, and SIGTERM only counts if it comes from outside. All tables are
 * static, so that no request can exhaust its memory.
 *
 * Each module uses only the modules that are listed below it:
 *
 *   supervisor                                        main loop and timers
 *   hold                                              checkpoints of gVisor
 *   requests                                          requests of the agent
 *   start, processes, forward                         execs, and connections to ports
 *   calls/                                            system calls that the supervisor sees first
 *   view/                                             what programs learn about the machine
 *   connection, output, input, shared_directory       what execs need
 *   limits, restrictions, sandbox_user                the rights of execs
 *   state, epoll, rate, gvisor                        helpers
 *
 * The folder `launcher` has the programs that run on the host, and `vm` has the code for virtual
 * machines. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/signalfd.h>
#include <unistd.h>

#include "calls/groups.h"
#include "calls/listener.h"
#include "connection.h"
#include "epoll.h"
#include "input.h"
#include "launcher/kill.h"
#include "launcher/user_namespace.h"
#include "launcher/wait.h"
#include "output.h"
#include "processes.h"
#include "programs.h"
#include "rate.h"
#include "forward.h"
#include "gvisor.h"
#include "hold.h"
#include "requests.h"
#include "restrictions.h"
#include "scan/plain_files.h"
#include "scan/scan.h"
#include "shared_directory.h"
#include "start.h"
#include "state.h"
#include "view/cgroup_view.h"
#include "view/descriptors.h"
#include "view/file_thread.h"
#include "vm/boot.h"
#include "vm/bridge.h"
#include "vm/guest.h"
#include "vm/modules.h"
#include "vm/status.h"
#include "vm/streams.h"

/* Time until a failed write to a ring file is tried again. */
#define RETRY_NS 100000000
/* Time until the next check whether terminals can be hung up. */
#define TERMINALS_NS 50000000

static int listen_fd, signal_fd;
/* The agent has connected to ask for a hold, which begins after the current events. */
static bool must_hold;

static void handle_requests(void)
{
    if (in_machine) {
        serve_bridge();
        return;
    }
    for (int left = 64; left > 0 && connection_fd >= 0 && receive_request(handle_request); left--)
        ;
}

static void accept_agent(void)
{
    if (!(must_hold = is_hold_requested()))
        accept_connection(listen_fd);
}

static void hold_for_checkpoint(void)
{
    must_hold = false;
    handle_requests();
    close_fd(&listen_fd);
    unlink(SHARED_CONTROL);
    hold();
    if ((listen_fd = listen_in_directory()) < 0 || !watch(listen_fd, SOURCE_LISTENER, 0, EPOLLIN))
        exit(5);
}

/* Return whether the timeout of an exec has expired. After a pause of the sandbox, a pending
 * request may extend the timeout. It comes on a new connection if the agent has restarted. */
static bool is_overdue(const struct exec *exec)
{
    if (!exec->deadline_ns || exec->deadline_ns > now_ns(CLOCK_MONOTONIC))
        return false;
    handle_requests();
    if (!in_machine) {
        accept_agent();
        handle_requests();
    }
    return !must_hold && exec->deadline_ns && exec->deadline_ns <= now_ns(CLOCK_MONOTONIC);
}

/* Handle timeouts and retries that are due. Returns the milliseconds until the next one, or -1. */
static int run_timers(void)
{
    uint64_t now = now_ns(CLOCK_MONOTONIC), next = UINT64_MAX;
    /* This comes first, because is_overdue() can start execs that have timers of their own. */
    for (struct exec *exec = execs; exec < execs + EXECS_MAX; exec++)
        if (exec->used && is_overdue(exec)) {
            exec->deadline_ns = 0;
            exec->header.reason = REASON_TIMEOUT;
            signal_exec(exec, SIGKILL);
        }
    /* Begin after the exec that had the last turn, so that no exec uses up the whole output rate. */
    static unsigned next_turn;
    for (unsigned i = 0, first = next_turn; i < EXECS_MAX; i++) {
        struct exec *exec = &execs[(first + i) % EXECS_MAX];
        if (!exec->used)
            continue;
        bool has_turn = exec->throttled && rate_wait_ns() == 0;
        if (has_turn)
            next_turn = (unsigned)(exec - execs) + 1;
        if (exec->disk_full || has_turn)
            resume_output(exec);
        if (exec->header_unsaved) {
            /* Clients read the exit status from the file, and would otherwise wait forever. */
            write_header(exec);
            exec->update_due |= !exec->header_unsaved;
        }
        if (exec->quiet_end_ns <= now)
            exec->quiet_end_ns = 0;
        else if (exec->quiet_end_ns < next)
            next = exec->quiet_end_ns;
        if (exec->deadline_ns && exec->deadline_ns < next)
            next = exec->deadline_ns;
        if ((exec->disk_full || exec->header_unsaved) && now + RETRY_NS < next)
            next = now + RETRY_NS;
        if (exec->throttled && now + rate_wait_ns() < next)
            next = now + rate_wait_ns();
    }
    if (terminating && hang_up_terminals() && now + TERMINALS_NS < next)
        next = now + TERMINALS_NS;
    if (in_machine && report_status_if_due(now) < next)
        next = report_status_if_due(now);
    if (next < now) /* in a machine, a request can end the time of an exec that was checked already */
        next = now;
    uint64_t wait_ns = next == UINT64_MAX ? UINT64_MAX : next - now, left_ns = lease_left_ns();
    if (left_ns < wait_ns)
        wait_ns = left_ns;
    if (wait_ns == UINT64_MAX)
        return -1;
    if (wait_ns == 0)
        return 0;
    return (int)(wait_ns / 1000000 < 60000 ? wait_ns / 1000000 + 1 : 60000);
}

/* Stop the sandbox gracefully, and kill it after SHUTDOWN_NS. */
static void shut_down(void)
{
    limit_lease(SHUTDOWN_NS);
    terminate();
}

static void handle_signals(void)
{
    struct signalfd_siginfo info;
    while (read(signal_fd, &info, sizeof info) > 0)
        /* Senders outside the sandbox have no pid here. Only kill() itself uses SI_USER. But the
         * kernel reports the same if the signal queue is full, so root in the sandbox can stop
         * its own sandbox in that way. */
        if (info.ssi_signo == SIGTERM && info.ssi_code == SI_USER && info.ssi_pid == 0)
            shut_down();
    if (in_machine) /* first, because it explains why a process was killed */
        report_status(false);
    reap_children();
}

static void serve(void)
{
    bool has_other_work = false;
    for (;;) {
        struct epoll_event events[64];
        int timeout = run_timers();
        send_updates();
        if (in_machine)
            flush_channel();
        gather_output(has_other_work);
        has_other_work = false;
        bool lease_over = lease_left_ns() == 0;
        int count = epoll_wait(epoll_fd, events, 64, timeout);
        for (int i = 0; i < count; i++) {
            uint32_t source = (uint32_t)(events[i].data.u64 >> 32), index = (uint32_t)events[i].data.u64;
            has_other_work |= source != SOURCE_OUTPUT;
            if (source == SOURCE_LISTENER)
                accept_agent();
            else if (source == SOURCE_SIGNAL)
                handle_signals();
            else if (source == SOURCE_OUTPUT && execs[index / 2].used)
                copy_output(&execs[index / 2], (int)(index % 2));
            else if (source == SOURCE_INPUT && execs[index].used)
                copy_input(&execs[index]);
            else if (source == SOURCE_FORWARD)
                handle_forward_event(index, events[i].events);
            else if (source == SOURCE_CALLS)
                answer_call(CALLS_FD);
            else if (source == SOURCE_STREAM)
                handle_stream_event(index, events[i].events);
            else if (source == SOURCE_CONNECTION)
                handle_requests();
        }
        if (must_hold)
            hold_for_checkpoint();
        /* After a pause of the sandbox, a request may extend the lease. Under gVisor, epoll can
         * learn of that request later than of the timeout. */
        if (lease_over)
            handle_requests();
        /* When PID 1 exits, the kernel kills all processes of the sandbox. */
        if (lease_over && count >= 0 && lease_left_ns() == 0)
            exit(0);
    }
}

/* Serve the system files and the intercepted system calls, if the launcher has set them up.
 * False if that fails. */
static bool serve_programs(void)
{
    static const int inherited[] = {SYSTEM_FILES_FD, CPUINFO_FD, MEMINFO_FD, CALLS_FD};
    for (size_t i = 0; i < sizeof inherited / sizeof *inherited; i++)
        fcntl(inherited[i], F_SETFD, FD_CLOEXEC);
    /* This fails if there is no such descriptor. */
    sees_new_groups = watch(CALLS_FD, SOURCE_CALLS, 0, EPOLLIN);
    return start_file_thread();
}

/* Protect this process, and create its epoll set with its signals. False if that fails. */
static bool prepare(void)
{
    sigset_t handled;
    if (prctl(PR_SET_DUMPABLE, 0) != 0)
        return false;
    /* Programs would inherit the signals that the agent ignores, such as SIGHUP under nohup. */
    for (int number = 1; number < NSIG; number++)
        signal(number, SIG_DFL);
    /* Block only these two signals. The kernel discards signals that PID 1 does not handle, but it
     * queues blocked signals, so code in the sandbox could fill the signal queue of its user. For
     * these two signals, the kernel queues only one instance each. */
    sigemptyset(&handled);
    sigaddset(&handled, SIGCHLD);
    sigaddset(&handled, SIGTERM);
    sigprocmask(SIG_SETMASK, &handled, NULL);
    signal(SIGPIPE, SIG_IGN);
    remember_dev();
    signal_fd = signalfd(-1, &handled, SFD_CLOEXEC | SFD_NONBLOCK);
    epoll_fd = epoll_create1(EPOLL_CLOEXEC);
    return signal_fd >= 0 && epoll_fd >= 0 && watch(signal_fd, SOURCE_SIGNAL, 0, EPOLLIN);
}

static int supervise_machine(void)
{
    if (getpid() != 1)
        return 2;
    boot_machine();
    connection_fd = channel_fd;
    open_oom_kills();
    if (!prepare() || !open_null() || !watch(channel_fd, SOURCE_CONNECTION, 0, EPOLLIN))
        return 5;
    serve();
    return 0;
}

static int supervise(int argc, char **argv)
{
    /* Outside a PID namespace of its own, TERMINATE would signal all processes of the machine. */
    if (argc != 6 || getpid() != 1)
        return 2;
    if (strcmp(argv[2], "bridge") == 0)
        return run_bridge(argv[3]);
    processes_max = (rlim_t)atoll(argv[4]);
    if (set_restrictions(getenv(RESTRICTIONS_VARIABLE)) != 0 || check_restrictions(processes_max > 0) != 0)
        return 3;
    bool in_gvisor = argv[2][0] == '/';
    if (in_gvisor && enter_directory(argv[2]) != 0)
        return 4;
    listen_fd = in_gvisor ? listen_in_directory() : atoi(argv[2]);
    open_files_max = (rlim_t)atoll(argv[3]);
    if (!prepare() || fcntl(listen_fd, F_SETFD, FD_CLOEXEC) != 0 || fcntl(listen_fd, F_SETFL, O_NONBLOCK) != 0)
        return 4;
    if (in_gvisor)
        block_signals_in_gvisor();
    /* Close what the launcher has received from the agent. */
    for (int fd = 3; fd < LAUNCH_FIRST_FD + LAUNCH_FDS_MAX; fd++)
        if (fd != listen_fd && fd != signal_fd && fd != epoll_fd)
            close(fd);
    if (!serve_programs())
        return 5;
    open_oom_kills();
    if (!open_null() || !watch(listen_fd, SOURCE_LISTENER, 0, EPOLLIN))
        return 5;
    serve();
    return 0;
}

int main(int argc, char **argv)
{
    if (argc > 1 && strcmp(argv[1], "supervise") == 0)
        return supervise(argc, argv);
    if (argc > 1 && strcmp(argv[1], "boot") == 0)
        return supervise_machine();
    if (argc == 4 && strcmp(argv[1], "-q") == 0)
        return load_modules(argv[3]);
    if (argc > 1 && strcmp(argv[1], "wait") == 0)
        return wait_to_launch(argc, argv);
    if (argc > 1 && strcmp(argv[1], "scan") == 0)
        return scan(argc > 2 ? argv[2] : "");
    if (argc == 3 && strcmp(argv[1], "read") == 0)
        return read_plain_files(atoi(argv[2]));
    if (argc > 1 && strcmp(argv[1], "kill") == 0)
        return kill_programs(argc, argv);
    if (argc > 1 && strcmp(argv[1], "root") == 0)
        return execute_as_sandbox_root(argc, argv);
    fprintf(stderr, "prism-supervisor is started by prism-agent\n");
    return 2;
}
