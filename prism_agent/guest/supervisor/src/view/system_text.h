/* The content of files in /proc and /sys that describe the sandbox instead of the machine. */
#ifndef PRISM_SYSTEM_TEXT_H
#define PRISM_SYSTEM_TEXT_H

#include <stddef.h>

struct system_file {
    const char *name, *path; /* the path in the sandbox */
    void (*write)(void);
};

#define SYSTEM_FILES 6
extern const struct system_file system_files[SYSTEM_FILES];

/* Return the current content of a file. It is valid until the next call. */
const char *write_system_text(const struct system_file *file, size_t *length);

#endif
