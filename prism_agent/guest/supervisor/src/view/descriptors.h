/* Numbers under which the supervisor inherits the descriptors of /dev/fuse, and of the machine's
 * /proc/cpuinfo and /proc/meminfo, from the launcher. They are above the numbers of all its other
 * descriptors (../launcher/wait.c). */
#ifndef PRISM_VIEW_DESCRIPTORS_H
#define PRISM_VIEW_DESCRIPTORS_H

#define SYSTEM_FILES_FD 910
#define CPUINFO_FD 911
#define MEMINFO_FD 913

#endif
