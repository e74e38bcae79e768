#define _GNU_SOURCE
#include "system_text.h"

#include <stdarg.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/random.h>
#include <unistd.h>

#include "cgroup_view.h"
#include "../epoll.h"
#include "descriptors.h"
#include "load.h"

#define TICKS_PER_S 100
#define NS_PER_TICK (1000000000 / TICKS_PER_S)
/* Enough for /proc/cpuinfo with a thousand CPUs. Only the pages that are used take memory. */
#define TEXT_BYTES (4 * 1024 * 1024)
#define CPUINFO_READ_BYTES 4096

static char text[TEXT_BYTES];
static size_t text_length;

__attribute__((format(printf, 1, 2))) static void put(const char *format, ...)
{
    va_list arguments;
    va_start(arguments, format);
    int length = vsnprintf(text + text_length, TEXT_BYTES - text_length, format, arguments);
    va_end(arguments);
    if (length > 0 && text_length + (size_t)length < TEXT_BYTES)
        text_length += (size_t)length;
}

static int64_t not_negative(int64_t value)
{
    return value > 0 ? value : 0;
}

static void write_meminfo(void)
{
    struct memory_view m = read_memory();
    int64_t free = m.total - m.used, reclaimable = m.inactive_file + m.active_file + m.reclaimable_slab;
    const struct {
        const char *name;
        int64_t bytes;
    } lines[] = {
        {"MemTotal:", m.total},
        {"MemFree:", free},
        {"MemAvailable:", free + reclaimable < m.total ? free + reclaimable : m.total},
        {"Buffers:", 0},
        {"Cached:", m.file},
        {"SwapCached:", 0},
        {"Active:", m.active_anonymous + m.active_file},
        {"Inactive:", m.inactive_anonymous + m.inactive_file},
        {"Active(anon):", m.active_anonymous},
        {"Inactive(anon):", m.inactive_anonymous},
        {"Active(file):", m.active_file},
        {"Inactive(file):", m.inactive_file},
        {"Unevictable:", m.unevictable},
        {"Mlocked:", 0},
        {"SwapTotal:", 0},
        {"SwapFree:", 0},
        {"Dirty:", m.dirty},
        {"Writeback:", 0},
        {"AnonPages:", m.anonymous},
        {"Mapped:", m.mapped},
        {"Shmem:", m.shared},
        {"KReclaimable:", m.reclaimable_slab},
        {"Slab:", m.reclaimable_slab + m.unreclaimable_slab},
        {"SReclaimable:", m.reclaimable_slab},
        {"SUnreclaim:", m.unreclaimable_slab},
    };
    for (size_t i = 0; i < sizeof lines / sizeof *lines; i++)
        put("%-15s %8lld kB\n", lines[i].name, (long long)not_negative(lines[i].bytes) / 1024);
}

static void write_stat(void)
{
    /* The assumed start time, set at the first read. It is chosen so that the CPU time used until
     * then counts as fully busy time. */
    static uint64_t start_ns;
    int64_t user, system, cpus = count_cpus(), now_ticks;
    uint64_t boot_ns = now_ns(CLOCK_BOOTTIME);
    read_cpu_time(&user, &system);
    if (!start_ns)
        start_ns = boot_ns - (uint64_t)((user + system) / cpus + 1) * NS_PER_TICK;
    now_ticks = (int64_t)((boot_ns - start_ns) / NS_PER_TICK);
    int64_t idle = not_negative(now_ticks * cpus - user - system);
    put("cpu  %lld 0 %lld %lld 0 0 0 0 0 0\n", (long long)user, (long long)system, (long long)idle);
    for (int i = 0; i < cpus; i++)
        put("cpu%d %lld 0 %lld %lld 0 0 0 0 0 0\n", i, (long long)(user / cpus),
            (long long)(system / cpus), (long long)(idle / cpus));
    /* The time when the machine was started, which programs add to the start times of processes. */
    put("intr 0\nctxt 0\nbtime %lld\nprocesses %lld\nprocs_running 1\nprocs_blocked 0\n",
        (long long)((now_ns(CLOCK_REALTIME) - boot_ns) / 1000000000),
        (long long)not_negative(read_pids("current")));
}

/* Write the machine's /proc/cpuinfo, truncated to the number of CPUs that the sandbox has. */
static void write_cpuinfo(void)
{
    ssize_t length;
    int left = count_cpus();
    lseek(CPUINFO_FD, 0, SEEK_SET);
    while (left > 0 && text_length + CPUINFO_READ_BYTES <= TEXT_BYTES &&
           (length = read(CPUINFO_FD, text + text_length, CPUINFO_READ_BYTES)) > 0)
        /* An empty line ends the entry of a CPU. */
        for (; length > 0 && left > 0; length--, text_length++)
            if (text_length > 0 && text[text_length] == '\n' && text[text_length - 1] == '\n')
                left--;
}

static void write_loadavg(void)
{
    double loads[3];
    int64_t running = not_negative(read_pids("current"));
    read_loads(loads);
    put("%.2f %.2f %.2f 1/%lld %lld\n", loads[0], loads[1], loads[2], (long long)running,
        (long long)running);
}

static void write_online(void)
{
    int cpus = count_cpus();
    put(cpus > 1 ? "0-%d\n" : "%d\n", cpus - 1);
}

/* Programs use the boot id to detect a reboot. The sandbox gets its own id, because the node's id
 * would also reveal which sandboxes share a node. */
static void write_boot_id(void)
{
    static uint8_t id[16];
    static bool is_chosen;
    if (!is_chosen && getrandom(id, sizeof id, 0) == sizeof id) {
        id[6] = (id[6] & 0x0f) | 0x40; /* a random UUID */
        id[8] = (id[8] & 0x3f) | 0x80;
        is_chosen = true;
    }
    for (size_t i = 0; i < sizeof id; i++)
        put(i == 4 || i == 6 || i == 8 || i == 10 ? "-%02x" : "%02x", id[i]);
    put("\n");
}

const struct system_file system_files[SYSTEM_FILES] = {
    {"meminfo", "/proc/meminfo", write_meminfo},
    {"stat", "/proc/stat", write_stat},
    {"cpuinfo", "/proc/cpuinfo", write_cpuinfo},
    {"loadavg", "/proc/loadavg", write_loadavg},
    {"online", "/sys/devices/system/cpu/online", write_online},
    {"boot_id", "/proc/sys/kernel/random/boot_id", write_boot_id},
};

const char *write_system_text(const struct system_file *file, size_t *length)
{
    text_length = 0;
    file->write();
    *length = text_length;
    return text;
}
