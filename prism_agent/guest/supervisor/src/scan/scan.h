/* `prism-supervisor scan` runs on the node, and lists the directory that is its standard input, with all
 * below it. It follows no links. In Python this would take four times as long, at each snapshot.
 *
 * For each directory, before those in it, the output has a `struct scanned_directory`, its name, a
 * `struct scanned_file` for each entry, and the names of the entries, each with a zero at its end.
 * data/snapshots/scan.py reads it. */
#ifndef PRISM_SCAN_H
#define PRISM_SCAN_H

#include <stdbool.h>
#include <stdint.h>

/* Of a directory that is an entry, only the type is set. */
struct scanned_file {
    uint64_t inode;
    int64_t size, changed_ns, modified_s;
    uint32_t modified_ns, mode, uid, gid, links, device;
};

struct scanned_directory {
    uint32_t depth, name_bytes, count, names_bytes;
    /* Taken after its entries were listed. So its time shows each change during the listing. */
    struct scanned_file self;
};

/* The exit status if an entry has vanished, or was replaced, during the scan. The output is valid. */
#define SCAN_CHANGED 3

/* Returns an exit status; messages go to standard error. Of a volume, no directory is left out. */
int scan(bool is_volume);

#endif
