/* The device files in /dev of a sandbox: the standard devices that every program expects, and the
 * devices that are assigned to the sandbox.
 *
 * The files are in a new file system, so no link of the image can redirect their creation. Nobody
 * in the sandbox can create other device files, because the kernel forbids that in a user
 * namespace. So a sandbox can use exactly these devices, without an allowlist in its cgroup. */
#ifndef PRISM_DEVICES_H
#define PRISM_DEVICES_H

#include <stdbool.h>
#include <sys/types.h>

/* Add a device of the host. Returns 0, or -1 with errno. */
int add_device(const char *host_path);

/* Set the mode, owner and path of the device that was added last. The text is "MODE UID GID NAME",
 * with an octal mode, the ids in the sandbox, and the path below /dev. */
int set_device_place(const char *text);

/* Create the files in `dev`, the /dev of a sandbox whose root has the id `owner` on the host. Returns 0 or
 * an exit status. */
int make_devices(int dev, uid_t owner);

/* Return whether a device was added. */
bool has_devices(void);

#endif
