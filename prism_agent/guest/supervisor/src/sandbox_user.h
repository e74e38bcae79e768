/* Switches to the user of an exec. */
#ifndef PRISM_SANDBOX_USER_H
#define PRISM_SANDBOX_USER_H

/* Permanently switch to a user, given as UID GID [GROUP]…, separated by spaces. NULL keeps the
 * current user, because the sandbox has only one. Returns 0, or -1 on failure. */
int become_sandbox_user(const char *user);

#endif
