#include "device.h"

#include <errno.h>
#include <stdlib.h>
#include <unistd.h>

int device;

const struct address OWN_ADDRESSES[2] = {
    {{198, 18, 0, 2}},
    {{0xfd, 0x50, 0x72, 0x69, 0x73, 0x6d, [15] = 2}},
};

void send_packet(const uint8_t *data, size_t length)
{
    /* Like any network, this device may lose packets. */
    if (write(device, data, length) < 0 && errno == EBADFD)
        exit(0);
}
