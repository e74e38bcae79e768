/* Puts together the images and snapshots that a sandbox mounts beside its root file system. Each one is an
 * overlay without an upper directory, so nothing can write to it. volumes.h mounts it. */
#ifndef PRISM_IMAGES_H
#define PRISM_IMAGES_H

#include <stdbool.h>

/* Begin an image, of which the directory or file `subpath` is mounted. Returns its number, or -1 with errno. */
int begin_image(const char *subpath);
/* Add a layer to the last image, topmost first. Returns 0, or -1 with errno. */
int add_image_layer(int mount_fd, bool of_snapshot);

/* Return a mount of an image that is not attached to any path, or -1 with errno. Call it after
 * mount_root(), with the same `users`. */
int open_image(int number, int users);

#endif
