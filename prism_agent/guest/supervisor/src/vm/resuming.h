/* The guest's part in saving a machine, and in resuming it (docs/architecture.md).
 *
 * A machine is saved with frozen programs. In the original, they run again at FRAME_CLOCK. In a
 * machine that was resumed from the saved state, they run after FRAME_RESUME. The spec before that
 * frame has settings as in boot.h:
 *
 *   sandbox=ID, hostname=NAME, resolv=TEXT, processes=N, member=ADDRESS
 *   address=ADDRESS, network6=ADDRESS   connections from there, or from these 64 bits, lead to the outside
 *   secret=BYTES NAME                   a file with a secret. Its content follows the NUL byte */
#ifndef PRISM_VM_RESUMING_H
#define PRISM_VM_RESUMING_H

#include "channel.h"

/* Open the files that resuming needs, while the initial root directory is still accessible. The
 * arguments are the values at boot. */
void prepare_resuming(const char *sandbox_id, const char *hostname, const char *resolv);
/* Call this for each frame of the bridge, before it is handled. */
void thaw_unless_resumed(const struct frame *frame);
void hold_machine(uint64_t number);
void resume_machine(int settings_fd, const char *seed);

#endif
