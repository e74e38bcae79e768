/* Copies stdin of execs from a FIFO of the shared directory to the program. */
#ifndef PRISM_INPUT_H
#define PRISM_INPUT_H

#include "state.h"

void watch_input(struct exec *exec);
/* Continue to copy: the FIFO has data, or the program's stdin has space. */
void copy_input(struct exec *exec);
void close_input(struct exec *exec);
/* Close the FIFO for a hold, and open it again under another name. The program does not notice. */
void suspend_input(struct exec *exec);
void reopen_input(struct exec *exec, const char *suffix);

#endif
