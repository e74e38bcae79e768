/* The sandbox's own disk, as the guest uses it. */
#ifndef PRISM_VM_OWN_DISK_H
#define PRISM_VM_OWN_DISK_H

#include <stdbool.h>

/* The mount of the disk. */
extern int own_disk_fd;

/* Open the mount of a device, and grow its file system to fill the device, because the disk limit
 * may have been raised. */
void open_own_disk(const char *path, const char *device);
/* Returns false with errno if that fails. */
bool freeze_disk(void);
/* Undo freeze_disk(), if the disk is frozen. */
void thaw_disk(void);

#endif
