/* Creates the user namespace of a sandbox. */
#ifndef PRISM_USER_NAMESPACE_H
#define PRISM_USER_NAMESPACE_H

#include <sys/types.h>

/* Number of user and group ids that each sandbox has for itself: all that ordinary images use. */
#define IDS_PER_SANDBOX 65536

/* Create a user namespace in which the ids from 0 on are the host's ids from `first` on. Returns a
 * descriptor of the namespace; -1 with errno if that fails. */
int make_user_namespace(uid_t first);

/* Prevent this process and its children from switching to user ids that are shared with other
 * sandboxes. Such ids can only own files. Returns 0, or -1 with errno. Needs CAP_SYS_ADMIN in the
 * user namespace. */
int forbid_shared_users(void);

/* Execute a program as root of the sandboxes, for an agent in a user namespace of its own. The program
 * can create files for all users of the sandboxes, and can use the agent's files too. The arguments are:
 *
 *   prism-supervisor root PROGRAM [ARG…]
 *
 * Returns an exit status if that fails. */
int execute_as_sandbox_root(int argc, char **argv);

#endif
