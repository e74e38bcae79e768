/* Numbers under which the supervisor inherits the descriptors of /dev/fuse, and of the machine's
 * /proc/cpuinfo and /proc/meminfo, from the launcher. */
#ifndef PRISM_VIEW_DESCRIPTORS_H
#define PRISM_VIEW_DESCRIPTORS_H

#define SYSTEM_FILES_FD 240
#define CPUINFO_FD 241
#define MEMINFO_FD 243

#endif
