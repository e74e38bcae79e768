#include "outbound.h"

#include "connector.h"

int connector_channel = -1;

static enum route ask(struct flow *flow, const void *echo, size_t echo_bytes)
{
    struct request request = {
        .destination = flow->destination,
        .source_port = flow->source_port,
        .destination_port = flow->destination_port,
        .protocol = flow->protocol,
        .is_ipv6 = flow->is_ipv6,
        .is_tunnel = flow->is_tunnel,
    };
    return ask_connector(connector_channel, &request, echo, echo_bytes, &flow->outer);
}

struct flow *begin_flow(const struct packet *packet, enum state state)
{
    struct flow *flow = add_flow(packet, state);
    if (flow == NULL) {
        count_connection(packet, TOO_MANY);
        return NULL;
    }
    enum route route = ask(flow, NULL, 0);
    flow->counts = count_connection(packet, route == ROUTE_TO_NODE ? OWN_ADDRESS : ALLOWED);
    if (route == ROUTE_OPEN)
        return flow;
    if (route == ROUTE_NONE)
        fail_flow(flow);
    else
        close_flow(flow, false);
    return NULL;
}

void send_echo(struct flow *flow, const void *echo, size_t echo_bytes)
{
    ask(flow, echo, echo_bytes);
}
