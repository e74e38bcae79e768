/* The supervisor's side of the channel. In a virtual machine, it talks to the bridge instead of the
 * agent. */
#ifndef PRISM_VM_GUEST_H
#define PRISM_VM_GUEST_H

/* Handle the frames that have arrived. */
void serve_bridge(void);

#endif
