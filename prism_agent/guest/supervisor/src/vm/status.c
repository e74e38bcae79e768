#include "status.h"

#include <string.h>
#include <sys/vfs.h>

#include "../view/cgroup_view.h"
#include "agent.h"
#include "channel.h"
#include "linux.h"
#include "own_disk.h"

#define STATUS_INTERVAL_NS 1000000000

void report_status(bool is_new)
{
    static struct guest_status told = {.processes = UINT64_MAX};
    struct statfs disk = {0};
    fstatfs(own_disk_fd, &disk);
    struct guest_status now = {(uint64_t)count_oom_kills(), count_programs(),
                               (disk.f_blocks - disk.f_bfree) * (uint64_t)disk.f_bsize};
    if (is_new || memcmp(&now, &told, sizeof now) != 0)
        send_frame(FRAME_STATUS, 0, &now, sizeof now);
    told = now;
}

uint64_t report_status_if_due(uint64_t now)
{
    static uint64_t due;
    if (now >= due) {
        report_status(false);
        due = now + STATUS_INTERVAL_NS;
    }
    return due;
}
