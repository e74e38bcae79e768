/* The load averages of the sandbox. */
#ifndef PRISM_LOAD_H
#define PRISM_LOAD_H

/* Return the average number of CPUs in use during the last 1, 5 and 15 minutes. */
void read_loads(double averages[3]);

#endif
