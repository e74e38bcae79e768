/* `prism-supervisor read DESCRIPTOR` runs on the node, and reads many small files below a directory.
 * The system calls for them would take several times as long in Python. It follows no links.
 *
 * Standard input has a `struct wanted_file` and a name for each file. A directory has its whole path
 * as its name, and its files follow it. For each of them, the output has the byte 1 and its data if
 * it is *plain*: unchanged since the scan, and without holes and extended attributes. Otherwise the
 * output has the byte 0. data/snapshots/plain_files.py is the other side. */
#ifndef PRISM_PLAIN_FILES_H
#define PRISM_PLAIN_FILES_H

#include <stdint.h>

/* The first three fields are those of `struct scanned_file`. */
struct wanted_file {
    uint64_t inode;
    int64_t size, changed_ns;
    uint32_t is_directory, name_bytes;
};

/* Returns an exit status. */
int read_plain_files(int top);

#endif
