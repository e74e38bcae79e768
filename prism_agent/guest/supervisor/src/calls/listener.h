/* Lets the supervisor see some system calls of the programs in its sandbox before the kernel runs them,
 * through a seccomp notification. The calling thread waits meanwhile. */
#ifndef PRISM_LISTENER_H
#define PRISM_LISTENER_H

/* The descriptor number of the seccomp listener, which the supervisor inherits from the
 * launcher. See also ../view/descriptors.h. */
#define CALLS_FD 912

/* Redirect the calls of this process and its children. Returns the descriptor for answer_call(), or -1
 * with errno. Needs CAP_SYS_ADMIN in the user namespace. */
int redirect_calls(void);

/* Handle one intercepted system call, if one is pending. */
void answer_call(int listener);

#endif
