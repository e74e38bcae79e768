/* Runs on the host as root: creates the jail of a virtual machine, and starts QEMU and the bridge in it.
 *
 * The settings follow the argument "jail", as strings of the form KEY=VALUE:
 *
 *   cgroup=FILE, network=FD, pid=FD, filter=FD     as in create.h
 *   resolv=TEXT          its /etc/resolv.conf
 *   kvm=1                the jail has /dev/kvm
 *   file-bytes=N         QEMU cannot make a file larger
 *   layer=PATH           directory of the host, to mount read-only …
 *   volume=FD            mount of a volume …
 *   read-only-volume=FD
 *   at=PATH              … at /shares/PATH, with the ids inside the sandbox; may be repeated
 *   public=PATH          as in create.h
 *   server=PATH          a program that serves such directories. It runs as the sandbox's root
 *   program=PATH         QEMU. It runs as an unprivileged user, and with the filters
 *   bridge=FDS           the bridge (../vm/bridge.h), like QEMU but as another user. The console is added
 *   argument=TEXT        an argument of the last of these; may be repeated
 *   variable=NAME=TEXT   a variable in the environment of a server or QEMU; may be repeated
 *   keep=FD              a descriptor that the last of these inherits; may be repeated
 *
 * The jail has its own pid, mount, IPC, UTS and network namespaces. Its root directory is read-only, and
 * has /usr of the host, a few devices, its processes in /proc, and /shares, which only servers can enter. */
#ifndef PRISM_JAIL_H
#define PRISM_JAIL_H

#include <sys/types.h>

/* The users of QEMU and the bridge, as offsets in the ids of the sandbox. Servers have the offset 0. */
#define QEMU_USER 1
#define BRIDGE_USER 2

/* The arguments are those of create_sandbox(). Returns an exit status. */
int create_jail(int users, uid_t first_id, int argc, char **argv);

#endif
