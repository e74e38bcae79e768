/* The relay's part of the log of connections: a table of destinations, in a file that it shares with the
   agent. ../relay_table.py has the same layout. */
#ifndef TABLE_H
#define TABLE_H

#include "packet.h"

enum {
    /* Maximum number of allowed destinations. The table holds the same number of refused
     * destinations. */
    DESTINATIONS_MAX = 500,
    ANSWERS_MAX = 512,
    NAME_BYTES = 255,
};

enum verdict { ALLOWED, NO_RULE, OWN_ADDRESS, TOO_MANY };

/* The totals of the connections to a name, or to an address that has no name. */
struct destination {
    uint64_t count, failed_count, sent_bytes, received_bytes;
    int64_t first_ns, last_ns;
    struct address address;
    uint16_t port;
    uint8_t protocol, is_ipv6, verdict;
    char name[NAME_BYTES];
};

/* A DNS answer: an address that the sandbox has received for a name. */
struct answer {
    struct address address;
    uint8_t is_ipv6;
    char name[NAME_BYTES];
};

struct table {
    /* The agent writes `answers` as a ring buffer. `answer_count` is the total number that it has
     * written. */
    uint32_t answer_count, destination_count;
    uint64_t id;
    /* The totals of the connections that did not fit into `destinations`: [0] allowed, [1]
     * refused. */
    struct destination dropped[2];
    struct destination destinations[2 * DESTINATIONS_MAX];
    struct answer answers[ANSWERS_MAX];
};

/* Maps the file, which the agent has prepared. */
int open_table(const char *path);

/* Counts a connection that begins with a packet. Returns the entry in which to count its bytes;
 * never NULL. */
struct destination *count_connection(const struct packet *packet, enum verdict verdict);

/* Counts the packets that the firewall has refused. It reports them on this netlink socket. */
void receive_refusals(int socket);

#endif
