/* The limits of open files and processes for execs. */
#ifndef PRISM_LIMITS_H
#define PRISM_LIMITS_H

/* Compute the limits of an exec that starts now. Call this before the fork. */
void choose_limits(void);

/* Apply the chosen limits. Call this in the child. */
void apply_limits(void);

#endif
