#define _GNU_SOURCE
#include "own_disk.h"

#include <fcntl.h>
#include <linux/fs.h>
#include <stdint.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include "../launcher/launch.h"

#define EXT4_IOC_RESIZE_FS _IOW('f', 16, uint64_t)
#define BLOCK_BYTES 4096

int own_disk_fd = -1;
static bool has_frozen_disk;

void open_own_disk(const char *path, const char *device)
{
    int raw = open(device, O_RDONLY | O_CLOEXEC);
    uint64_t blocks = (uint64_t)lseek(raw, 0, SEEK_END) / BLOCK_BYTES;
    own_disk_fd = open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (ioctl(own_disk_fd, EXT4_IOC_RESIZE_FS, &blocks) != 0)
        launch_failed("grow the disk"); /* its owner needs a sandbox that starts */
    close(raw);
}

bool freeze_disk(void)
{
    return has_frozen_disk = ioctl(own_disk_fd, FIFREEZE, 0) == 0;
}

void thaw_disk(void)
{
    if (has_frozen_disk)
        ioctl(own_disk_fd, FITHAW, 0);
    has_frozen_disk = false;
}
