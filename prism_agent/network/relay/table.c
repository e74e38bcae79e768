#define _GNU_SOURCE
#include "table.h"

#include <arpa/inet.h>
#include <fcntl.h>
#include <linux/netfilter/nfnetlink_log.h>
#include <linux/netlink.h>
#include <linux/sock_diag.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

/* Number of firewall reports to read before other sockets get their turn. */
enum { REFUSALS_MAX = 64 };

_Static_assert(sizeof(struct destination) == 328 && sizeof(struct answer) == 272, "see relay_table.py");

static struct table *table;
/* Number of destinations in the table: [0] allowed, [1] refused. */
static unsigned used[2];

int open_table(const char *path)
{
    int file = open(path, O_RDWR | O_CLOEXEC);
    if (file < 0)
        return -1;
    table = mmap(NULL, sizeof *table, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    /* Most sandboxes use two pages. Without this advice, the kernel would load all of them. */
    return table == MAP_FAILED ? -1 : madvise(table, sizeof *table, MADV_RANDOM);
}

/* Returns the last name that resolved to the packet's destination for the sandbox; "" if there is
 * none. */
static const char *name_of(const struct packet *packet)
{
    uint32_t count = __atomic_load_n(&table->answer_count, __ATOMIC_ACQUIRE);
    for (uint32_t age = 1; age <= count && age <= ANSWERS_MAX; age++) {
        const struct answer *answer = &table->answers[(count - age) % ANSWERS_MAX];
        if (answer->is_ipv6 == packet->is_ipv6 &&
            memcmp(&answer->address, &packet->destination, sizeof answer->address) == 0)
            return answer->name;
    }
    return "";
}

/* A search of the full table takes up to 0.1 ms, and happens once per connection. */
static struct destination *find_destination(const struct packet *packet, enum verdict verdict, int64_t now_ns)
{
    const char *name = name_of(packet);
    bool has_port = packet->protocol == IPPROTO_TCP || packet->protocol == IPPROTO_UDP;
    uint16_t port = has_port ? ntohs(packet->destination_port) : 0;
    struct destination *found = table->destinations, *end = found + used[0] + used[1];
    for (; found < end; found++)
        if (found->port == port && found->protocol == packet->protocol && found->verdict == verdict &&
            found->is_ipv6 == packet->is_ipv6 && strncmp(found->name, name, NAME_BYTES) == 0 &&
            (*name != '\0' || memcmp(&found->address, &packet->destination, sizeof found->address) == 0))
            return found;
    bool is_refused = verdict != ALLOWED;
    if (used[is_refused] == DESTINATIONS_MAX)
        return &table->dropped[is_refused];
    *found = (struct destination){.first_ns = now_ns, .port = port, .protocol = packet->protocol,
                                  .is_ipv6 = packet->is_ipv6, .verdict = (uint8_t)verdict};
    memcpy(found->name, name, strnlen(name, NAME_BYTES));
    used[is_refused]++;
    __atomic_store_n(&table->destination_count, used[0] + used[1], __ATOMIC_RELEASE);
    return found;
}

struct destination *count_connection(const struct packet *packet, enum verdict verdict)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    int64_t now_ns = (int64_t)now.tv_sec * 1000000000 + now.tv_nsec;
    struct destination *found = find_destination(packet, verdict, now_ns);
    found->address = packet->destination;
    found->last_ns = now_ns;
    __atomic_store_n(&found->count, found->count + 1, __ATOMIC_RELEASE);
    return found;
}

/* Reads a report of the firewall. One of its attributes has the first bytes of the packet. */
static void count_refusal(uint8_t *report, size_t size)
{
    size_t next = NLMSG_SPACE(sizeof(struct nfgenmsg));
    while (next + NLA_HDRLEN <= size) {
        const struct nlattr *attribute = (const struct nlattr *)(report + next);
        if (attribute->nla_len < NLA_HDRLEN || attribute->nla_len > size - next)
            return;
        struct packet packet;
        if (attribute->nla_type == NFULA_PAYLOAD &&
            read_headers(report + next + NLA_HDRLEN, attribute->nla_len - NLA_HDRLEN, &packet))
            count_connection(&packet, NO_RULE);
        next += NLA_ALIGN(attribute->nla_len);
    }
}

void receive_refusals(int socket)
{
    static _Alignas(8) uint8_t report[4096];
    ssize_t size;
    for (int i = 0; i < REFUSALS_MAX && (size = recv(socket, report, sizeof report, 0)) >= 0; i++)
        count_refusal(report, (size_t)size);
    /* If reports come faster than this process reads them, the kernel only counts them. */
    static uint32_t lost;
    uint32_t numbers[SK_MEMINFO_VARS] = {0};
    socklen_t length = sizeof numbers;
    if (getsockopt(socket, SOL_SOCKET, SO_MEMINFO, numbers, &length) == 0 && numbers[SK_MEMINFO_DROPS] != lost) {
        table->dropped[1].count += numbers[SK_MEMINFO_DROPS] - lost;
        lost = numbers[SK_MEMINFO_DROPS];
    }
}
