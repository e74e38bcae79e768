/* Remembers which process groups belong to an exec, so that SIGKILL reaches all its processes.
 *
 * A program can leave the session and the process group in which it was started. If its parent has
 * ended too, nothing in /proc shows to which exec it belongs. But each new group is created by a
 * system call that the supervisor intercepts (listener.h).
 *
 * The kernel signals a whole group atomically, so a fork bomb cannot outrun the signal. This code
 * allocates no memory, so a program that has exhausted the memory can still be killed.
 *
 * A cgroup for each exec would hide the limits from Java 17 and Node.js, and entering it takes a
 * lock that stops all forks of the machine. */
#ifndef PRISM_GROUPS_H
#define PRISM_GROUPS_H

#include <stdbool.h>
#include <sys/types.h>

/* Whether the supervisor sees all new groups. Otherwise only the first group of each exec is known. */
extern bool sees_new_groups;

/* Add the group of an exec's first process, which has its pid. `exec` is the index in the exec table. */
void add_first_group(int exec, pid_t group);

/* Record that a thread is about to create a session. Returns 0, or an errno to refuse the call. */
int follow_new_session(pid_t thread);
/* Record that a thread is about to call setpgid(pid, group). Returns 0, or an errno to refuse the
 * call. */
int follow_new_group(pid_t thread, pid_t pid, pid_t group);

/* Send SIGKILL to all groups of an exec. */
void kill_groups(int exec);
/* Forget the groups of an exec that has ended. Afterwards, kill_groups() no longer reaches its
 * background processes. */
void forget_groups(int exec);

#endif
