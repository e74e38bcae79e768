#include "load.h"

#include <pthread.h>
#include <stdint.h>
#include <string.h>

#include "../epoll.h"
#include "cgroup_view.h"

#define NS_PER_SAMPLE 5000000000
/* The length of one tick of CPU time, which is a hundredth of a second. */
#define NS_PER_TICK 10000000

/* Linux takes a sample every five seconds. Here, each read adds the average since the previous
 * read. */
void read_loads(double averages[3])
{
    /* exp(-5 s / period) for the periods of 1, 5 and 15 minutes. */
    static const double decays[3] = {0.92004441, 0.98347145, 0.99445985};
    static double loads[3];
    static uint64_t last_ns;
    static int64_t last_used;
    /* Both threads of the supervisor call this function (file_thread.h). */
    static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
    pthread_mutex_lock(&lock);
    uint64_t now = now_ns(CLOCK_BOOTTIME);
    int64_t user, system;
    read_cpu_time(&user, &system);
    int64_t steps = (int64_t)((now - last_ns) / NS_PER_SAMPLE);
    if (last_ns && steps > 0) {
        double used = (double)(user + system - last_used) * NS_PER_TICK / (double)(now - last_ns);
        for (int i = 0; i < 3; i++)
            for (int64_t left = steps < 1000 ? steps : 1000; left > 0; left--)
                loads[i] = loads[i] * decays[i] + used * (1 - decays[i]);
    }
    if (!last_ns || steps > 0) {
        last_ns = now;
        last_used = user + system;
    }
    memcpy(averages, loads, sizeof loads);
    pthread_mutex_unlock(&lock);
}
