#define _GNU_SOURCE
#include "restrictions.h"

#include <errno.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/resource.h>

#include "state.h"

#define CAPABILITIES_MAX 64
/* The limit of core dumps in a sandbox that shares the node's kernel (launcher/launch.c). */
#define NO_CORE_DUMPS 1

/* The same names as in prism_contract/hardening.py. */
static const char *const names[RLIM_NLIMITS] = {
    "cpu",     "fsize", "data",  "stack",      "core",     "rss",  "nproc",  "nofile",
    "memlock", "as",    "locks", "sigpending", "msgqueue", "nice", "rtprio", "rttime"};

static unsigned long long dropped;
static bool no_new_privileges;
static struct rlimit wanted[RLIM_NLIMITS];
static bool is_wanted[RLIM_NLIMITS], is_or_less[RLIM_NLIMITS];

int set_restrictions(const char *text)
{
    char *next;
    if (!text)
        return 0;
    dropped = strtoull(text, &next, 10);
    no_new_privileges = strtoull(next, &next, 10) != 0;
    while (*next) {
        const char *start = next;
        unsigned long long resource = strtoull(start, &next, 10);
        if (next == start || resource >= RLIM_NLIMITS) {
            errno = EINVAL;
            return -1;
        }
        is_wanted[resource] = true;
        wanted[resource].rlim_cur = strtoull(next, &next, 10);
        wanted[resource].rlim_max = strtoull(next, &next, 10);
        is_or_less[resource] = strtoull(next, &next, 10) != 0;
    }
    return 0;
}

void allow_counted_resources(void)
{
    static const int counted[] = {RLIMIT_MEMLOCK, RLIMIT_NPROC};
    for (size_t i = 0; i < sizeof counted / sizeof *counted; i++) {
        struct rlimit now;
        int resource = counted[i];
        if (!is_wanted[resource] || getrlimit(resource, &now) != 0 || now.rlim_max >= wanted[resource].rlim_max)
            continue;
        now.rlim_max = wanted[resource].rlim_max;
        setrlimit(resource, &now); /* check_restrictions() reports a failure */
    }
}

/* Return whether a lower limit that is in force stays. If RLIMIT_NPROC is all that limits the processes
 * of the sandbox (limits.c), a higher value must not lift that limit. */
static bool may_be_lower(int resource, bool counts_by_rlimit)
{
    return is_or_less[resource] || (resource == RLIMIT_NPROC && counts_by_rlimit);
}

int check_restrictions(bool counts_by_rlimit)
{
    struct rlimit now = {0};
    for (int i = 0; i < RLIM_NLIMITS; i++)
        if (is_wanted[i] && !may_be_lower(i, counts_by_rlimit) &&
            (getrlimit(i, &now) != 0 || wanted[i].rlim_max > now.rlim_max)) {
            fprintf(stderr, "ulimits: %s can be at most %llu on this node; the runtime vm allows more\n", names[i],
                    i == RLIMIT_CORE ? 0 : (unsigned long long)now.rlim_max);
            return 1;
        }
    return 0;
}

static int apply_limit(int resource)
{
    struct rlimit now, limit = wanted[resource];
    if (getrlimit(resource, &now) != 0)
        return -1;
    /* With 0, the kernel would send core dumps to a program of the node again. */
    if (resource == RLIMIT_CORE && now.rlim_max == NO_CORE_DUMPS)
        return 0;
    if (may_be_lower(resource, processes_max > 0) && limit.rlim_max > now.rlim_max)
        limit.rlim_max = now.rlim_max;
    if (limit.rlim_cur > limit.rlim_max)
        limit.rlim_cur = limit.rlim_max;
    return setrlimit(resource, &limit);
}

int apply_restrictions(void)
{
    for (int i = 0; i < RLIM_NLIMITS; i++)
        if (is_wanted[i] && apply_limit(i) != 0)
            return -1;
    /* A program that is executed gets no capability outside the bounding set. EINVAL: the kernel does
     * not have this one. */
    for (int i = 0; i < CAPABILITIES_MAX; i++)
        if (dropped >> i & 1 && prctl(PR_CAPBSET_DROP, i, 0, 0, 0) != 0 && errno != EINVAL)
            return -1;
    return no_new_privileges ? prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) : 0;
}
