/* The bridge's part in saving a machine, and in resuming it. agent.h describes the requests. */
#ifndef PRISM_VM_SAVING_H
#define PRISM_VM_SAVING_H

#include "channel.h"

/* True from the first saved exec that the bridge adopts, until it has queued FRAME_RESUME. */
extern bool is_adopting;

/* Accept the agent's connection. It replaces an earlier one. */
void accept_saving(int listen_fd);
/* Handle a request on it. For SAVING_HOLD, this returns only when the hold is over. Meanwhile it calls
 * `read_channel`, which handles the guest's frames, and returns false if one of them must wait. */
void serve_saving(bool (*read_channel)(void));
/* Handle FRAME_HELD and FRAME_RESUMED, and ignore all others. */
void handle_saving_frame(const struct frame *frame, const char *data);

#endif
