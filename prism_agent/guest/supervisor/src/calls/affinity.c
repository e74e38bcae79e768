#define _GNU_SOURCE
#include "affinity.h"

#include <fcntl.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "../view/cgroup_view.h"
#include "answer.h"

/* The most CPUs that Linux supports. */
#define CPUS_MAX 8192
#define WORD_BITS 64
#define WORDS (CPUS_MAX / WORD_BITS)

/* Read the CPU affinity of a process. Returns the size of the kernel's CPU mask in bytes, or 0. */
static size_t read_allowed_cpus(uint32_t pid, uint64_t cpus[WORDS])
{
    static const char label[] = "\nCpus_allowed:\t";
    char path[64], text[8192];
    snprintf(path, sizeof path, "/proc/%u/status", pid);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    ssize_t length = fd < 0 ? 0 : read(fd, text, sizeof text - 1);
    if (fd >= 0)
        close(fd);
    text[length > 0 ? length : 0] = 0;
    char *begin = strstr(text, label), *end = begin ? strchr(begin + sizeof label - 1, '\n') : NULL;
    if (!end)
        return 0;
    /* Hexadecimal digits in groups of eight, with the lowest CPUs last. */
    size_t bit = 0;
    for (char *next = end - 1; next >= begin + sizeof label - 1 && bit < CPUS_MAX; next--) {
        if (*next == ',')
            continue;
        uint64_t digit = (uint64_t)(*next <= '9' ? *next - '0' : *next - 'a' + 10);
        cpus[bit / WORD_BITS] |= digit << bit % WORD_BITS;
        bit += 4;
    }
    return (bit + WORD_BITS - 1) / WORD_BITS * sizeof *cpus;
}

/* Keep the first `count` CPUs of a set. Returns whether it had more. */
static bool limit_cpus(uint64_t cpus[WORDS], int count)
{
    bool had_more = false;
    for (size_t bit = 0; bit < CPUS_MAX; bit++) {
        uint64_t mask = (uint64_t)1 << bit % WORD_BITS;
        if (cpus[bit / WORD_BITS] & mask && count-- <= 0) {
            cpus[bit / WORD_BITS] &= ~mask;
            had_more = true;
        }
    }
    return had_more;
}

size_t answer_affinity(int listener, const struct seccomp_notif *call)
{
    uint64_t cpus[WORDS] = {0}, space = call->data.args[1];
    uint32_t pid = (uint32_t)call->data.args[0];
    size_t size = read_allowed_cpus(pid ? pid : call->pid, cpus);
    if (size == 0 || space < size || space % sizeof *cpus || !limit_cpus(cpus, count_cpus()))
        return 0;
    return write_answer(listener, call, call->data.args[2], cpus, size) ? size : 0;
}
