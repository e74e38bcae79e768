#define _GNU_SOURCE
#include "memory.h"

#include <errno.h>
#include <sys/sysinfo.h>
#include <time.h>

#include "../view/cgroup_view.h"
#include "../view/load.h"
#include "answer.h"

int answer_sysinfo(int listener, const struct seccomp_notif *call)
{
    struct memory_view memory = read_memory();
    struct timespec uptime;
    double loads[3];
    int64_t processes = read_pids("current");
    /* Initialize all bytes, so that none of the supervisor's memory leaks. */
    struct sysinfo answer = {0};
    read_loads(loads);
    clock_gettime(CLOCK_BOOTTIME, &uptime);
    answer.uptime = uptime.tv_sec;
    for (int i = 0; i < 3; i++)
        answer.loads[i] = (unsigned long)(loads[i] * (1 << SI_LOAD_SHIFT));
    answer.totalram = (unsigned long)memory.total;
    answer.freeram = (unsigned long)(memory.total - memory.used);
    answer.sharedram = (unsigned long)memory.shared;
    answer.procs = (unsigned short)(processes < 0 ? 0 : processes);
    answer.mem_unit = 1;
    return write_answer(listener, call, call->data.args[0], &answer, sizeof answer) ? 0 : EFAULT;
}
