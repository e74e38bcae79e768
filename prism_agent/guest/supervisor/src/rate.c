#include "rate.h"

#include "epoll.h"
#include "protocol.h"

/* Output waits until the bucket holds this much, since smaller reads would cause many wake-ups. The
 * amount is a twentieth of a second of output, within these bounds. */
#define READ_MIN_UPPER_BYTES (16 * 1024)
#define READ_MIN_LOWER_BYTES 64
#define NS_PER_S 1000000000u

static uint64_t rate; /* bytes per second; 0: unlimited */
static uint64_t available_bytes, refilled_ns;

static uint64_t capacity(void)
{
    return rate / 10 > READ_BYTES ? rate / 10 : READ_BYTES;
}

static uint64_t read_bytes_min(void)
{
    uint64_t bytes = rate / 20;
    if (bytes < READ_MIN_LOWER_BYTES)
        return READ_MIN_LOWER_BYTES;
    return bytes < READ_MIN_UPPER_BYTES ? bytes : READ_MIN_UPPER_BYTES;
}

static void refill(void)
{
    uint64_t now = now_ns(CLOCK_MONOTONIC), passed = now - refilled_ns;
    /* After 100 seconds the bucket is full in any case, and the product below could overflow. */
    uint64_t bytes = passed > 100ull * NS_PER_S ? capacity() : passed / 1000 * rate / 1000000;
    if (bytes == 0)
        return;
    available_bytes = available_bytes + bytes < capacity() ? available_bytes + bytes : capacity();
    refilled_ns = now;
}

void set_rate(uint64_t bytes_per_s)
{
    if (bytes_per_s == rate)
        return;
    rate = bytes_per_s;
    refilled_ns = now_ns(CLOCK_MONOTONIC);
    available_bytes = capacity();
}

size_t rate_available(size_t wanted)
{
    if (rate == 0)
        return wanted;
    refill();
    if (available_bytes < read_bytes_min())
        return 0;
    return wanted < available_bytes ? wanted : (size_t)available_bytes;
}

void rate_consume(size_t bytes)
{
    available_bytes -= available_bytes < bytes ? available_bytes : bytes;
}

uint64_t rate_wait_ns(void)
{
    if (rate_available(1) > 0)
        return 0;
    return (read_bytes_min() - available_bytes) * NS_PER_S / rate + 1;
}
