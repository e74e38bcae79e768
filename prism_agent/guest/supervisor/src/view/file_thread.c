#define _GNU_SOURCE
#include "file_thread.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include "file_server.h"

/* Smaller than a huge page, so that the stack takes only the memory that it uses. */
#define STACK_BYTES (256 * 1024)
/* The C library reserves the signals from this one up to SIGRTMIN for its threads. */
#define FIRST_RESERVED_SIGNAL 32

/* If the system call is `number`, skip `left` instructions. */
#define IF_CALL(number, left) BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, number, left, 0)

_Atomic bool has_file_thread;
static sem_t has_descriptors;

/* Return the id that the next thread gets, or -1. The kernel gives them out in order. */
static pid_t find_next_id(void)
{
    pid_t pid = vfork();
    if (pid == 0)
        _exit(0);
    return pid > 0 && waitpid(pid, NULL, 0) == pid ? pid + 1 : -1;
}

int protect_file_thread(void)
{
    pid_t thread = find_next_id();
    /* The filter of linux/seccomp.py refuses calls of other architectures. */
    struct sock_filter program[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        IF_CALL(SYS_ioprio_set, 7),
        IF_CALL(SYS_setpriority, 6),
        IF_CALL(SYS_prlimit64, 7),
        IF_CALL(SYS_sched_setaffinity, 6),
        IF_CALL(SYS_sched_setattr, 5),
        IF_CALL(SYS_sched_setparam, 4),
        IF_CALL(SYS_sched_setscheduler, 3),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args[1])),
        BPF_STMT(BPF_JMP | BPF_JA, 1),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args[0])),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, (uint32_t)thread, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | EPERM),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog filter = {sizeof program / sizeof *program, program};
    return thread < 0 ? -1 : prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter, 0, 0);
}

static void *serve(void *unused)
{
    /* Take a descriptor table of its own. When the supervisor is killed, the end of this thread then
     * closes /dev/fuse, which releases a program for whose lock the main thread waits. */
    if (close_range(3, SYSTEM_FILES_FD - 1, CLOSE_RANGE_UNSHARE) != 0)
        _exit(5);
    has_file_thread = true;
    sem_post(&has_descriptors);
    serve_system_files_until(-1, 0);
    has_file_thread = false;
    return unused;
}

bool start_file_thread(void)
{
    pthread_t thread;
    pthread_attr_t attributes;
    /* The kernel's struct sigaction for SIG_DFL. */
    static const uint64_t default_action[4];
    if (fcntl(SYSTEM_FILES_FD, F_GETFD) < 0)
        return true;
    if (sem_init(&has_descriptors, 0, 0) != 0 || pthread_attr_init(&attributes) != 0 ||
        pthread_attr_setstacksize(&attributes, STACK_BYTES) != 0 ||
        pthread_create(&thread, &attributes, serve, NULL) != 0)
        return false;
    while (sem_wait(&has_descriptors) != 0)
        ;
    /* Programs could send PID 1 the signals for which pthread_create() has installed handlers. Only
     * the system call removes them. */
    for (int number = FIRST_RESERVED_SIGNAL; number < SIGRTMIN; number++)
        syscall(SYS_rt_sigaction, number, default_action, NULL, sizeof(uint64_t));
    return close(SYSTEM_FILES_FD) == 0;
}
