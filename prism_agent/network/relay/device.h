/* The TUN device in the sandbox's network namespace. */
#ifndef DEVICE_H
#define DEVICE_H

#include "packet.h"

extern int device;

/* The sandbox's own address, for IPv4 and IPv6. */
extern const struct address OWN_ADDRESSES[2];

/* Sends a packet to the sandbox. */
void send_packet(const uint8_t *data, size_t length);

#endif
