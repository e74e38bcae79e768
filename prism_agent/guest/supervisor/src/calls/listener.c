#define _GNU_SOURCE
#include "listener.h"

#include <errno.h>
#include <linux/audit.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>
#include <sys/ioctl.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "affinity.h"
#include "groups.h"
#include "memory.h"

#if defined(__x86_64__)
#define NATIVE_ARCHITECTURE AUDIT_ARCH_X86_64
#elif defined(__aarch64__)
#define NATIVE_ARCHITECTURE AUDIT_ARCH_AARCH64
#else
#define NATIVE_ARCHITECTURE 0
#endif

int redirect_calls(void)
{
    /* The filter of linux/seccomp.py refuses calls of other architectures. */
    struct sock_filter program[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, arch)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, NATIVE_ARCHITECTURE, 0, 6),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_sched_getaffinity, 3, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_sysinfo, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_setsid, 1, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_setpgid, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog filter = {sizeof program / sizeof *program, program};
    /* Signals can interrupt the calls. With SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV they could not, but a
     * program that waits for a frozen supervisor could then not be frozen itself. */
    return (int)syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &filter);
}

void answer_call(int listener)
{
    struct seccomp_notif call = {0};
    if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) != 0)
        return;
    struct seccomp_notif_resp answer = {.id = call.id};
    pid_t thread = (pid_t)call.pid;
    if (call.data.nr == SYS_sysinfo)
        answer.error = -answer_sysinfo(listener, &call);
    else if (call.data.nr == SYS_sched_getaffinity)
        answer.val = (int64_t)answer_affinity(listener, &call);
    else if (call.data.nr == SYS_setsid)
        answer.error = -follow_new_session(thread);
    else
        answer.error = -follow_new_group(thread, (pid_t)call.data.args[0], (pid_t)call.data.args[1]);
    /* Let the kernel run the call. This is safe, because the checked arguments are plain numbers,
     * which no other thread can change. */
    if (call.data.nr != SYS_sysinfo && answer.val == 0 && answer.error == 0)
        answer.flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE;
    if (ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &answer) != 0) {
        /* The process has ended, or a signal interrupted its call. */
    }
}
