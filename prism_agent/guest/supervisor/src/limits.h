/* The limits of open files and processes for execs. */
#ifndef PRISM_LIMITS_H
#define PRISM_LIMITS_H

/* Find out the limits of an exec that starts now. Called before the fork. */
void choose_limits(void);

/* In the child: apply them. */
void apply_limits(void);

#endif
