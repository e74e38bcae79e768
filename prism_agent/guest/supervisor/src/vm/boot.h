/* Runs as /init of a virtual machine, and sets the machine up as a sandbox.
 *
 * The agent puts the file /settings beside this program, with strings of the form KEY=VALUE, each
 * followed by a NUL byte. They are applied in order. The mount settings have the same meaning as in
 * ../launcher/create.h, but name a SOURCE in place of a descriptor: a directory, or a device with
 * EROFS.
 *
 *   module=FILE       a module of the kernel to load
 *   modules=DEVICE    the disk with those that are loaded later (modules.h)
 *   share=TAG         a file system of virtiofsd, to mount at /shares/TAG
 *   disk=DEVICE       the sandbox's own disk
 *   tree=PATH, layer=SOURCE, volume=SOURCE, read-only-volume=SOURCE, volume-at=PATH, filled-at=PATH,
 *   image=PATH, image-snapshot=SOURCE, image-layer=SOURCE,
 *   own=NAME, sealed=NAME, sealed-file=NAME, hostname=NAME, resolv=TEXT, shm=BYTES
 *   sandbox=ID        by which a saved machine finds out that it is a copy (resuming.h)
 *   processes=N       limit for the processes of all programs
 *   open-files=N      limit for each of them
 *   address=ADDRESS   the IPv4 address of eth0, in a network with 24 bits
 *   network6=ADDRESS  the IPv6 network of eth0, with 64 bits
 *   member=ADDRESS    its address in a private network, so that connections to its own name stay inside
 *   gateway=ADDRESS   the default route
 *   outside=ADDRESS   a loopback address that is reached through the gateway; may be repeated
 *
 * The supervisor gets a PID namespace, so that programs do not see the kernel's threads, and so
 * that all programs end with the supervisor. This process then syncs the disk, and powers off the
 * machine. */
#ifndef PRISM_VM_BOOT_H
#define PRISM_VM_BOOT_H

/* Returns only in the process that becomes the supervisor. */
void boot_machine(void);

#endif
