/* Tells the bridge of the guest's processes, disk usage and OOM kills. */
#ifndef PRISM_VM_STATUS_H
#define PRISM_VM_STATUS_H

#include <stdbool.h>
#include <stdint.h>

/* Tell the bridge of the guest's status if that has changed, or if the bridge is new. */
void report_status(bool is_new);
/* Do that once a second. Takes the time of the monotonic clock, and returns that of the next look. */
uint64_t report_status_if_due(uint64_t now);

#endif
