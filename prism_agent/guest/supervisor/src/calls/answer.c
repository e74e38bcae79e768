#define _GNU_SOURCE
#include "answer.h"

#include <fcntl.h>
#include <stdio.h>
#include <sys/ioctl.h>
#include <unistd.h>

bool write_answer(int listener, const struct seccomp_notif *call, uint64_t address, const void *data,
                  size_t size)
{
    char path[64];
    snprintf(path, sizeof path, "/proc/%u/mem", call->pid);
    int memory = open(path, O_WRONLY | O_CLOEXEC);
    if (memory < 0)
        return false;
    /* Check after open() that the call is still pending. Otherwise the file could belong to a later
     * process that reuses the pid. */
    bool written = ioctl(listener, SECCOMP_IOCTL_NOTIF_ID_VALID, &call->id) == 0 &&
                   pwrite(memory, data, size, (off_t)address) == (ssize_t)size;
    close(memory);
    return written;
}
