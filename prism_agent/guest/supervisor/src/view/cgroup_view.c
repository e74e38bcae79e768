#define _GNU_SOURCE
#include "cgroup_view.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "descriptors.h"

#define ROOT "/sys/fs/cgroup/"
/* Longer than each file that is read here. */
#define TEXT_BYTES 4096

static int oom_kills_fd = -1;

/* Read a file of cgroup version 1, or else of version 2. Returns the version, or 0 without a file. */
static int read_file(char text[TEXT_BYTES], const char *version_1, const char *version_2)
{
    char path[128];
    const char *names[] = {version_1, version_2};
    for (int i = 0; i < 2; i++) {
        snprintf(path, sizeof path, ROOT "%s", names[i]);
        int fd = open(path, O_RDONLY | O_CLOEXEC);
        if (fd < 0)
            continue;
        ssize_t length = read(fd, text, TEXT_BYTES - 1);
        close(fd);
        text[length > 0 ? length : 0] = 0;
        if (length > 0)
            return i + 1;
    }
    text[0] = 0;
    return 0;
}

/* Return the number at the start of a text; -1 if there is none, such as for "max". */
static int64_t parse_number(const char *text)
{
    return text[0] >= '0' && text[0] <= '9' ? strtoll(text, NULL, 10) : -1;
}

/* Return the number after a name at the start of a line; 0 if there is none. */
static int64_t find_field(const char *text, const char *name)
{
    size_t length = strlen(name);
    for (const char *line = text; line; line = strchr(line, '\n') ? strchr(line, '\n') + 1 : NULL)
        if (strncmp(line, name, length) == 0 && line[length] == ' ')
            return strtoll(line + length, NULL, 10);
    return 0;
}

/* Return the memory size of the machine. Neither sysinfo() nor the path /proc/meminfo can be used,
 * because this process serves both itself (calls/memory.h). */
static int64_t read_machine_memory(void)
{
    char text[TEXT_BYTES];
    ssize_t length = pread(MEMINFO_FD, text, sizeof text - 1, 0);
    text[length > 0 ? length : 0] = 0;
    return find_field(text, "MemTotal:") * 1024;
}

struct memory_view read_memory(void)
{
    char text[TEXT_BYTES];
    struct memory_view view = {0};
    read_file(text, "memory/memory.limit_in_bytes", "memory.max");
    int64_t limit = parse_number(text);
    view.total = read_machine_memory();
    if (limit >= 0 && limit < view.total)
        view.total = limit;
    read_file(text, "memory/memory.usage_in_bytes", "memory.current");
    view.used = parse_number(text) < 0 ? 0 : parse_number(text);
    if (view.used > view.total)
        view.used = view.total;
    int version = read_file(text, "memory/memory.stat", "memory.stat");
    view.anonymous = find_field(text, version == 1 ? "rss" : "anon");
    view.file = find_field(text, version == 1 ? "cache" : "file");
    view.mapped = find_field(text, version == 1 ? "mapped_file" : "file_mapped");
    view.dirty = find_field(text, version == 1 ? "dirty" : "file_dirty");
    view.shared = find_field(text, "shmem");
    view.inactive_anonymous = find_field(text, "inactive_anon");
    view.active_anonymous = find_field(text, "active_anon");
    view.inactive_file = find_field(text, "inactive_file");
    view.active_file = find_field(text, "active_file");
    view.unevictable = find_field(text, "unevictable");
    view.reclaimable_slab = find_field(text, "slab_reclaimable");
    view.unreclaimable_slab = find_field(text, "slab_unreclaimable");
    return view;
}

/* Return the number of CPUs of the machine. */
static int count_all_cpus(void)
{
    /* Do not read `online`, because this process serves that file itself (system_text.h). */
    int fd = open("/sys/devices/system/cpu/present", O_RDONLY | O_CLOEXEC);
    char text[64];
    ssize_t length = fd < 0 ? 0 : read(fd, text, sizeof text - 1);
    if (fd >= 0)
        close(fd);
    text[length > 0 ? length : 0] = 0;
    const char *last = strrchr(text, '-') ? strrchr(text, '-') + 1 : text;
    return (int)(parse_number(last) < 0 ? 1 : parse_number(last) + 1);
}

int count_cpus(void)
{
    char text[TEXT_BYTES];
    int all = count_all_cpus();
    int64_t quota, period = 0;
    if (read_file(text, "cpu/cpu.cfs_quota_us", "cpu.max") == 1) {
        quota = parse_number(text);
        read_file(text, "cpu/cpu.cfs_period_us", "");
        period = parse_number(text);
    } else {
        quota = parse_number(text);
        if (strchr(text, ' '))
            period = parse_number(strchr(text, ' ') + 1);
    }
    if (quota <= 0 || period <= 0 || (quota + period - 1) / period > all)
        return all;
    return (int)((quota + period - 1) / period);
}

void read_cpu_time(int64_t *user, int64_t *system)
{
    char text[TEXT_BYTES];
    int version = read_file(text, "cpuacct/cpuacct.stat", "cpu.stat");
    *user = version == 1 ? find_field(text, "user") : find_field(text, "user_usec") / 10000;
    *system = version == 1 ? find_field(text, "system") : find_field(text, "system_usec") / 10000;
}

void open_oom_kills(void)
{
    oom_kills_fd = open(ROOT "memory/memory.oom_control", O_RDONLY | O_CLOEXEC);
    if (oom_kills_fd < 0)
        oom_kills_fd = open(ROOT "memory.events", O_RDONLY | O_CLOEXEC);
}

int64_t count_oom_kills(void)
{
    char text[TEXT_BYTES];
    ssize_t length = oom_kills_fd < 0 ? 0 : pread(oom_kills_fd, text, sizeof text - 1, 0);
    text[length > 0 ? length : 0] = 0;
    return find_field(text, "oom_kill");
}

int64_t read_pids(const char *name)
{
    char text[TEXT_BYTES], version_1[32], version_2[32];
    snprintf(version_1, sizeof version_1, "pids/pids.%s", name);
    snprintf(version_2, sizeof version_2, "pids.%s", name);
    read_file(text, version_1, version_2);
    return parse_number(text);
}
