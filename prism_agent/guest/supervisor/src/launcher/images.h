/* Assembles the images and snapshots that a sandbox mounts in addition to its root file system.
 * Each is an overlay without an upper directory, so nothing can write to it. volumes.h mounts the
 * result. */
#ifndef PRISM_IMAGES_H
#define PRISM_IMAGES_H

#include <stdbool.h>

/* Add an image whose directory or file `subpath` will be mounted. Returns the image's number, or -1
 * with errno. */
int begin_image(const char *subpath);
/* Add a layer to the last image, topmost first. Returns 0, or -1 with errno. */
int add_image_layer(int mount_fd, bool of_snapshot);

/* Return a mount of an image that is not attached to any path, or -1 with errno. Call it after
 * mount_root(), with the same `users`. */
int open_image(int number, int users);

#endif
