/* `prism-supervisor scan` runs on the node, and recursively lists the directory that is its
 * standard input. It follows no links. The scan runs for each snapshot, and would take four times
 * as long in Python. A virtual machine runs the same code for its own disk (../vm/agent.h).
 *
 * For each directory, the output has a `struct scanned_directory`, the directory's name, a `struct
 * scanned_file` for each entry, and the NUL-terminated names of the entries. Its subdirectories
 * follow. data/snapshots/scan.py reads the output. */
#ifndef PRISM_SCAN_H
#define PRISM_SCAN_H

#include <stdint.h>

/* If an entry is a directory, only the type in `mode` is set. */
struct scanned_file {
    uint64_t inode;
    int64_t size, changed_ns, modified_s;
    uint32_t modified_ns, mode, uid, gid, links, device;
};

struct scanned_directory {
    uint32_t depth, name_bytes, count, names_bytes;
    /* The directory's status, read after its entries were listed. So its time reveals any change
     * during the listing. `device` is 1 if the directory is omitted. */
    struct scanned_file self;
};

/* The exit status if an entry has vanished, or was replaced, during the scan. The output is valid. */
#define SCAN_CHANGED 3
/* Added to the exit status if a directory is listed as empty, because it is too deep or omitted. */
#define SCAN_CUT 8

/* Returns an exit status; messages go to standard error. With the option "volume", no directory is
 * skipped. With "omit", the largest subtrees are listed as empty if all files together are too many
 * for the agent. Standard output must then be a file. */
int scan(const char *option);

#endif
