#define _GNU_SOURCE
#include "devices.h"

#include <errno.h>
#include <fcntl.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <unistd.h>

#include "launch.h"
#include "root.h"

#define DEVICES_MAX 256

static struct device {
    const char *name, *host_path;
    unsigned major, minor;
    mode_t type, mode;
    uid_t user, group;
} devices[DEVICES_MAX] = {
    {"null", "/dev/null", 1, 3, S_IFCHR, 0666, 0, 0},
    {"zero", "/dev/zero", 1, 5, S_IFCHR, 0666, 0, 0},
    {"full", "/dev/full", 1, 7, S_IFCHR, 0666, 0, 0},
    {"random", "/dev/random", 1, 8, S_IFCHR, 0666, 0, 0},
    {"urandom", "/dev/urandom", 1, 9, S_IFCHR, 0666, 0, 0},
    {"tty", "/dev/tty", 5, 0, S_IFCHR, 0666, 0, 0},
};
#define STANDARD_DEVICES 6
static int device_count = STANDARD_DEVICES;

bool has_devices(void)
{
    return device_count > STANDARD_DEVICES;
}

int add_device(const char *host_path)
{
    struct stat status;
    errno = E2BIG;
    if (device_count == DEVICES_MAX || stat(host_path, &status) != 0)
        return -1;
    errno = ENODEV;
    if (!S_ISCHR(status.st_mode) && !S_ISBLK(status.st_mode))
        return -1;
    devices[device_count++] = (struct device){.host_path = host_path,
                                              .major = major(status.st_rdev),
                                              .minor = minor(status.st_rdev),
                                              .type = status.st_mode & S_IFMT};
    return 0;
}

int set_device_place(const char *text)
{
    struct device *device = &devices[device_count - 1];
    int length = 0;
    errno = EINVAL;
    if (sscanf(text, "%o %u %u %n", &device->mode, &device->user, &device->group, &length) != 3)
        return -1;
    device->name = text + length;
    return 0;
}

/* Create the directories above a device, such as /dev/dri. */
static int make_directories(int dev, const char *name)
{
    char above[256];
    for (const char *end = strchr(name, '/'); end; end = strchr(end + 1, '/')) {
        errno = ENAMETOOLONG;
        if (snprintf(above, sizeof above, "%.*s", (int)(end - name), name) >= (int)sizeof above ||
            (mkdirat(dev, above, 0755) != 0 && errno != EEXIST))
            return -1;
    }
    return 0;
}

/* Create a device file. If that is forbidden, as in some containers, bind-mount the host's file. */
static int make_device(int dev, const struct device *device, uid_t owner)
{
    if (make_directories(dev, device->name) != 0)
        return -1;
    if (mknodat(dev, device->name, device->type | device->mode, makedev(device->major, device->minor)) == 0) {
        bool is_of_root = device->user == 0 && device->group == 0;
        if (!is_of_root &&
            fchownat(dev, device->name, owner + device->user, owner + device->group, 0) != 0)
            return -1;
        return fchmodat(dev, device->name, device->mode, 0);
    }
    if (errno != EPERM || mknodat(dev, device->name, S_IFREG | 0666, 0) != 0)
        return -1;
    int host = clone_mount(device->host_path);
    return host < 0 ? -1 : attach(host, dev, device->name);
}

int make_devices(int dev, uid_t owner)
{
    for (int i = 0; i < device_count; i++) {
        unlinkat(dev, devices[i].name, 0); /* a device can replace one that every program expects */
        if (make_device(dev, &devices[i], owner) != 0)
            return launch_failed(devices[i].host_path);
    }
    return 0;
}
