/* Copies the files of an image into an empty volume, as Docker does. */
#ifndef PRISM_FILL_H
#define PRISM_FILL_H

#include <stdbool.h>

bool is_empty(int directory);

/* Copy the contents of the directory `image` into the mount `volume`, if the volume is empty. A
 * child process does this as root of the user namespace `users`, so it has no more privileges than
 * the sandbox. If several sandboxes start at once, one copies, and the others wait for a lock in
 * the file `locks`. `locks` is -1 if no other sandbox has the mount. Returns 0, or -1 with
 * errno. */
int fill_volume(int volume, int image, int users, int locks);

#endif
