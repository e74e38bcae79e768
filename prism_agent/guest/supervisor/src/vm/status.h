/* Reports the guest's processes, disk usage and OOM kills to the bridge. */
#ifndef PRISM_VM_STATUS_H
#define PRISM_VM_STATUS_H

#include <stdbool.h>
#include <stdint.h>

/* Send the guest's status to the bridge if it has changed, or if the bridge is new. */
void report_status(bool is_new);
/* Call report_status() once a second. Takes the time of the monotonic clock, and returns the time
 * of the next check. */
uint64_t report_status_if_due(uint64_t now);

#endif
