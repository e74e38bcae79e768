/* A library that QEMU loads first (LD_PRELOAD). It makes the guest's memory private (docs/adr/0160).
 *
 *   PRISM_MEMORY=BYTES,LISTENER,FILE,OFFSET,PARTS
 *
 * QEMU treats the memory as a shared file, and so omits it from the state that it saves. In fact,
 * it is a copy-on-write mapping of the saved memory in the read-only FILE (-1: none). The file
 * PARTS lists where that memory has data: a start and a size for each part.
 *
 * For each connection to the socket LISTENER, a helper forks a process with a copy of the memory.
 * That process sends the memory's address, and waits until the connection ends. The agent reads the
 * memory through /proc. */
#ifdef __x86_64__
#define _GNU_SOURCE
#include <linux/audit.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sched.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

static long memory_bytes, file_offset;
static int listener, file = -1, parts = -1;
static char *memory;
static atomic_int helper_state; /* 1: ready; -1: failed */

static _Noreturn void fail(const char *what)
{
    perror(what);
    _exit(1);
}

/* ── the helper ───────────────────────────────────────────────────────────────────────────── */

#define LOAD(field) BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, field))
#define RETURN_IF(value, action) BPF_JUMP(BPF_JMP | BPF_JEQ, value, 0, 1), BPF_STMT(BPF_RET, action)
#define KILL_UNLESS(value) BPF_JUMP(BPF_JMP | BPF_JEQ, value, 1, 0), BPF_STMT(BPF_RET, SECCOMP_RET_KILL_PROCESS)

/* QEMU's own seccomp filter forbids new processes, so the helper is created before that filter is
 * installed. A compromised QEMU controls the helper too, and must gain nothing from it. */
static bool confine(void)
{
    struct sock_filter rules[] = {
        LOAD(arch), KILL_UNLESS(AUDIT_ARCH_X86_64),
        LOAD(nr),
        RETURN_IF(SYS_accept4, SECCOMP_RET_ALLOW), RETURN_IF(SYS_read, SECCOMP_RET_ALLOW),
        RETURN_IF(SYS_write, SECCOMP_RET_ALLOW), RETURN_IF(SYS_close, SECCOMP_RET_ALLOW),
        RETURN_IF(SYS_wait4, SECCOMP_RET_ALLOW), RETURN_IF(SYS_exit, SECCOMP_RET_ALLOW),
        KILL_UNLESS(SYS_clone), LOAD(args[0]), KILL_UNLESS(SIGCHLD),
        BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog filter = {sizeof rules / sizeof *rules, rules};
    return dup2(listener, 0) == 0 && syscall(SYS_close_range, 1, ~0u, 0) == 0 &&
           prctl(PR_SET_NAME, "prism-memory") == 0 && prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter) == 0;
}

/* The helper shares all memory with QEMU, including the locks of the C library. So it makes only
 * raw system calls. */
static int help(void *unused)
{
    (void)unused;
    helper_state = confine() ? 1 : -1;
    for (long connection; helper_state > 0 && (connection = syscall(SYS_accept4, 0, NULL, NULL, 0)) >= 0;) {
        long pid = syscall(SYS_clone, SIGCHLD, NULL, NULL, NULL, 0);
        if (pid == 0) {
            syscall(SYS_write, connection, &memory, sizeof memory);
            syscall(SYS_read, connection, &pid, 1);
            return 0;
        }
        if (pid > 0)
            syscall(SYS_wait4, pid, NULL, 0, NULL);
        /* Close the connection only now, so that the agent knows when the copy's memory has been
         * freed. */
        syscall(SYS_close, connection);
    }
    return 0;
}

__attribute__((constructor)) static void begin(void)
{
    static _Alignas(16) char stack[64 * 1024];
    const char *setting = getenv("PRISM_MEMORY");
    if (!setting ||
        sscanf(setting, "%ld,%d,%d,%ld,%d", &memory_bytes, &listener, &file, &file_offset, &parts) != 5 ||
        clone(help, stack + sizeof stack, CLONE_VM, NULL) < 0)
        fail("prism: create the helper for the memory");
    while (helper_state == 0)
        usleep(50);
    if (helper_state < 0)
        fail("prism: confine the helper for the memory");
    close(listener);
}

/* ── the mapping ──────────────────────────────────────────────────────────────────────────── */

static void *map(void *address, size_t bytes, int protection, int flags, int fd, off_t offset)
{
    return (void *)syscall(SYS_mmap, address, bytes, protection, flags, fd, offset);
}

/* Holes of the file stay anonymous memory: their zeros would otherwise fill the node's cache. */
static void map_memory(void)
{
    const int protection = PROT_READ | PROT_WRITE, flags = MAP_PRIVATE | MAP_FIXED | MAP_NORESERVE;
    if (map(memory, (size_t)memory_bytes, protection, flags | MAP_ANONYMOUS, -1, 0) == MAP_FAILED)
        fail("prism: map the memory");
    syscall(SYS_madvise, memory, memory_bytes, MADV_HUGEPAGE);
    if (file < 0)
        return;
    for (long part[2]; read(parts, part, sizeof part) == sizeof part;)
        if (map(memory + part[0], (size_t)part[1], protection, flags, file, file_offset + part[0]) == MAP_FAILED)
            fail("prism: map the saved memory");
    close(file);
    close(parts);
}

void *mmap64(void *address, size_t bytes, int protection, int flags, int fd, off64_t offset)
{
    if (memory || bytes != (size_t)memory_bytes || flags != (MAP_SHARED | MAP_FIXED))
        return map(address, bytes, protection, flags, fd, offset);
    memory = address;
    map_memory();
    return memory;
}

int madvise(void *address, size_t bytes, int advice)
{
    if (address == memory && (advice == MADV_DONTFORK || advice == MADV_HUGEPAGE))
        return 0;
    return (int)syscall(SYS_madvise, address, bytes, advice);
}
#endif
