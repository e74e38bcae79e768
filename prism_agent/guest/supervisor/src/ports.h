/* Finds the ports on which programs in the sandbox listen. */
#ifndef PRISM_PORTS_H
#define PRISM_PORTS_H

/* Respond to a REQUEST_PORTS. */
void answer_ports(void);

#endif
