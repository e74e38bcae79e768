/* Runs on the host as root: creates a sandbox, and executes its supervisor as PID 1.
 *
 * An agent without root is root of a user namespace of its own (linux/user_namespace.py). There the
 * program does the same, but cannot mount a disk or map the ids of files: it uses `directory`.
 *
 * The settings are strings of the form KEY=VALUE:
 *
 *   cgroup=FILE       a file to which the process writes 0 to enter a cgroup of the sandbox
 *   open-files=N      the most open files that a program in the sandbox can get
 *   hostname=NAME
 *   network=FD        network namespace to enter; without it the process keeps its own
 *   pid=FD            pipe that receives the host's process id of PID 1
 *   filter=FD         seccomp program; may be repeated
 *   disk=FD           mount of the sandbox's own file system (data/disks/disk.py)
 *   directory=PATH    instead of a disk: a host directory with the same content. It and the layers are
 *                     used with the ids that their files have
 *   tree=PATH         a part of the sandbox's root file system, "/" first; may be repeated
 *   layer=PATH        read-only directory of the last tree, topmost first; may be repeated
 *   layer-mount=FD    the same as a mount
 *   public=PATH       the last layer shows only what all users may read; see make_tree_public()
 *   snapshot=FD       mount of a layer of a snapshot, topmost first; may be repeated, before the trees
 *   shm=BYTES         size of /dev/shm
 *   bind=PATH         host file or directory to mount read-only …
 *   at=PATH           … at this path in the sandbox; may be repeated
 *   share=PATH        like bind, but writable
 *   volume=FD         mount of a volume, which other sandboxes may use too …
 *   read-only-volume=FD
 *   own=NAME          directory on the sandbox's disk, as add_own() describes it …
 *   sealed=NAME
 *   sealed-file=NAME
 *   tmpfs=TEXT        file system in memory, as add_tmpfs() describes it …
 *   image=PATH        this directory or file of another image, read-only …
 *   image-snapshot=FD … with mounts of the layers of a snapshot, and then of an image, topmost first …
 *   image-layer=FD
 *   file=PATH         file or directory of the host that belongs to a device, to mount read-only …
 *   volume-at=PATH    … at this path in the sandbox, which is created if it is missing; may be repeated
 *   filled-at=PATH    like volume-at, and an empty volume gets the image's files at this path
 *   fill-locks=FD     file in which launchers lock the volumes that they fill
 *   device=PATH       device of the host …
 *   device-at=TEXT    … as set_device_place() describes it; may be repeated
 *   resolv=TEXT       content of /etc/resolv.conf
 *   hosts=TEXT        further lines of /etc/hosts
 *   hostname-in-dns=1 see `is_hostname_in_dns`
 *   read-only=1       the root file system is read-only
 *   restrictions=TEXT see set_restrictions()
 *   keep-names=1      see `keeps_names`
 *   argument=TEXT     argument of the supervisor; may be repeated
 *   program=PATH      a program that isolates the sandbox itself (runsc of gVisor). It is executed with
 *                     the arguments, instead of the supervisor. Its mount namespace is a copy of the
 *                     host's, with the sandbox's root file system at /tmp/root. The paths of `at` are
 *                     those in this namespace
 *
 * What a sandbox gets:
 *
 * - A user namespace with its own range of host ids. Root in the sandbox is an unprivileged user of
 *   the host, with the capabilities that Docker gives to a container, and only over objects of
 *   this namespace.
 * - Its own pid, mount, IPC, UTS, cgroup and network namespaces. They belong to the host's user
 *   namespace: so nobody in the sandbox can mount anything or change its network, whatever
 *   capabilities a program might gain.
 * - A root file system of overlays: read-only layers below, the sandbox's own disk on top. The ids
 *   in layers and on the disk are those inside the sandbox, because their mounts are idmapped.
 *
 * - Its own limits in place of the machine's memory, CPUs and uptime (../view/file_server.h, ../calls/affinity.h).
 *
 * The image and code of an earlier run control the contents of the root file system. So all mounts
 * there use descriptors of directories whose paths were resolved inside that file system (inside.h,
 * kernel_files.h).
 *
 * All mounts exist only in the sandbox's mount namespace. The kernel removes them with the last
 * process. */
#ifndef PRISM_CREATE_H
#define PRISM_CREATE_H

#include <stdbool.h>
#include <sys/types.h>

/* `users` is a descriptor of the sandbox's user namespace, and `first_id` its root on the host.
 * Returns an exit status; messages go to standard error. */
int create_sandbox(int users, uid_t first_id, int argc, char **argv);

/* Pass each argument KEY=VALUE to a function, which returns 0 if it is valid. Returns an exit status. */
int read_settings(int argc, char **argv, int (*take)(const char *key, char *value));
/* Whether write_names() keeps the files that an earlier start has written for the same hostname. */
extern bool keeps_names;
/* Whether the hostname is a name in a private network. Then /etc/hosts must not map it to the loopback
 * address: other sandboxes could not reach a server that listens on its hostname. */
extern bool is_hostname_in_dns;
/* The lines that write_names() adds to /etc/hosts. */
extern const char *extra_hosts;
/* Write /etc/hosts, /etc/hostname and /etc/resolv.conf, if that is possible. */
void write_names(const char *hostname, const char *resolv);
/* Install the seccomp program in a file. Returns 0 or -1. */
int install_filter(int fd);

#endif
