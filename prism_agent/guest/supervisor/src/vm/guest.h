/* What the supervisor does in a virtual machine in place of talking to the agent: it talks to the bridge. */
#ifndef PRISM_VM_GUEST_H
#define PRISM_VM_GUEST_H

/* Handle the frames that have arrived. */
void serve_bridge(void);

#endif
