#include "flows.h"

#include <netinet/in.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum { BUCKETS = 4096 };

static struct flow flows[FLOWS_MAX];
static struct flow *buckets[BUCKETS];
static struct {
    struct flow *first, *last;
} lists[STATES];
/* Slots from this number on were never used. */
static unsigned fresh;
static unsigned open_count, open_max, datagram_count;

void limit_flows(unsigned maximum)
{
    open_max = maximum < OPEN_FLOWS_MAX ? maximum : OPEN_FLOWS_MAX;
}

int64_t now_ms(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
    return (int64_t)now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static bool is_open(enum state state)
{
    return state != FREE && state != ENDED;
}

static struct flow **bucket_of(uint8_t protocol, const struct address *destination,
                               uint16_t source_port, uint16_t destination_port)
{
    uint64_t hash = (uint64_t)protocol << 32 | (uint32_t)source_port << 16 | destination_port;
    for (size_t i = 0; i < sizeof destination->bytes; i += 8) {
        uint64_t word;
        memcpy(&word, destination->bytes + i, 8);
        hash = (hash ^ word) * 0x9e3779b97f4a7c15u;
        hash ^= hash >> 32;
    }
    return &buckets[hash % BUCKETS];
}

struct flow *find_flow(const struct packet *packet)
{
    struct flow *flow = *bucket_of(packet->protocol, &packet->destination, packet->source_port,
                                   packet->destination_port);
    while (flow != NULL &&
           (flow->protocol != packet->protocol || flow->is_ipv6 != packet->is_ipv6 ||
            flow->source_port != packet->source_port ||
            flow->destination_port != packet->destination_port ||
            memcmp(&flow->destination, &packet->destination, sizeof flow->destination) != 0))
        flow = flow->chain;
    return flow;
}

static void leave_list(struct flow *flow)
{
    if (flow->previous != NULL)
        flow->previous->next = flow->next;
    else if (lists[flow->state].first == flow)
        lists[flow->state].first = flow->next;
    if (flow->next != NULL)
        flow->next->previous = flow->previous;
    else if (lists[flow->state].last == flow)
        lists[flow->state].last = flow->previous;
    flow->previous = flow->next = NULL;
}

void set_state(struct flow *flow, enum state state)
{
    leave_list(flow);
    open_count += is_open(state);
    open_count -= is_open(flow->state);
    datagram_count += state == DATAGRAMS;
    datagram_count -= flow->state == DATAGRAMS;
    flow->state = state;
    flow->used_ms = now_ms();
    flow->previous = lists[state].last;
    if (flow->previous != NULL)
        flow->previous->next = flow;
    else
        lists[state].first = flow;
    lists[state].last = flow;
}

struct flow *oldest_flow(enum state state)
{
    return lists[state].first;
}

static void free_flow(struct flow *flow)
{
    struct flow **link = bucket_of(flow->protocol, &flow->destination, flow->source_port,
                                   flow->destination_port);
    while (*link != flow)
        link = &(*link)->chain;
    *link = flow->chain;
    set_state(flow, FREE);
}

struct flow *add_flow(const struct packet *packet, enum state state)
{
    struct flow *flow = find_flow(packet);
    if (flow != NULL) {
        close_flow(flow, true);
        if (flow->state != FREE)
            free_flow(flow);
    }
    if (open_count >= open_max || (state == DATAGRAMS && datagram_count >= DATAGRAM_FLOWS_MAX)) {
        if (lists[DATAGRAMS].first == NULL)
            return NULL;
        close_flow(lists[DATAGRAMS].first, false);
    }
    if (lists[FREE].first == NULL && fresh == FLOWS_MAX)
        free_flow(lists[ENDED].first);
    flow = lists[FREE].first != NULL ? lists[FREE].first : &flows[fresh++];
    leave_list(flow);
    *flow = (struct flow){
        .generation = (uint16_t)(flow->generation + 1), .source_port = packet->source_port,
        .destination_port = packet->destination_port, .destination = packet->destination,
        .protocol = packet->protocol, .is_ipv6 = packet->is_ipv6, .outer = -1, .inner = -1,
        .is_tunnel = packet->is_tunnel,
    };
    struct flow **bucket = bucket_of(flow->protocol, &flow->destination, flow->source_port,
                                     flow->destination_port);
    flow->chain = *bucket;
    *bucket = flow;
    set_state(flow, state);
    return flow;
}

static void close_socket(int *socket, bool reset)
{
    if (*socket < 0)
        return;
    struct linger none = {.l_onoff = 1};
    if (reset)
        setsockopt(*socket, SOL_SOCKET, SO_LINGER, &none, sizeof none);
    close(*socket);
    *socket = -1;
}

void close_flow(struct flow *flow, bool reset)
{
    if (!is_open(flow->state))
        return;
    bool was_connected = flow->state == ACCEPTING || flow->state == OPEN;
    close_socket(&flow->outer, reset && flow->protocol == IPPROTO_TCP);
    close_socket(&flow->inner, reset && flow->protocol == IPPROTO_TCP);
    free(flow->first);
    flow->first = NULL;
    if (was_connected)
        set_state(flow, ENDED);
    else
        free_flow(flow);
}

void fail_flow(struct flow *flow)
{
    flow->counts->failed_count++;
    close_flow(flow, true);
}

unsigned flow_number(const struct flow *flow)
{
    return (unsigned)(flow - flows);
}

struct flow *flow_at(unsigned number)
{
    return number < fresh && flows[number].state != FREE ? &flows[number] : NULL;
}

struct flow *numbered_flow(unsigned number, uint16_t generation)
{
    struct flow *flow = flow_at(number);
    return flow != NULL && flow->generation == generation ? flow : NULL;
}
