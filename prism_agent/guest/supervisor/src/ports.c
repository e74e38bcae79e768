#define _GNU_SOURCE
#include "ports.h"

#include <stdint.h>
#include <stdio.h>
#include <string.h>

#include "connection.h"
#include "protocol.h"

#define LISTENS 0x0a
/* Linux lists listening sockets first, so the first lines are enough. gVisor does not, but a
 * sandbox with many connections must not block this process. */
#define LINES_MAX 4096

/* Add a port to a sorted array whose free slots are 0. A full array keeps the lowest ports. */
static void add_port(uint16_t *ports, uint16_t port)
{
    for (int i = 0; i < PORTS_MAX && port != 0 && port != ports[i]; i++)
        if (ports[i] == 0 || port < ports[i]) {
            uint16_t next = ports[i];
            ports[i] = port;
            port = next;
        }
}

static void read_table(const char *path, uint16_t *ports)
{
    FILE *table = fopen(path, "re");
    char line[512];
    if (!table)
        return;
    for (int count = 0; count < LINES_MAX && fgets(line, sizeof line, table); count++) {
        unsigned port, state;
        if (sscanf(line, " %*[^:]: %*[^:]:%x %*s %x", &port, &state) == 2 && state == LISTENS)
            add_port(ports, (uint16_t)port);
    }
    fclose(table);
}

void answer_ports(void)
{
    uint16_t ports[PORTS_MAX] = {0};
    uint64_t exec;
    int64_t a, b;
    read_table("/proc/net/tcp", ports);
    read_table("/proc/net/tcp6", ports);
    memcpy(&exec, ports, 8);
    memcpy(&a, ports + 4, 8);
    memcpy(&b, ports + 8, 8);
    send_event(EVENT_PORTS, exec, a, b, -1);
}
