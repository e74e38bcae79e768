/* Token bucket that limits the output of all execs of the sandbox together. */
#ifndef PRISM_RATE_H
#define PRISM_RATE_H

#include <stddef.h>
#include <stdint.h>

/* Set the limit; 0: unlimited. A new limit starts with a full bucket. */
void set_rate(uint64_t bytes_per_s);
/* Return how many of `wanted` bytes may be read now; 0: wait for rate_wait_ns(). */
size_t rate_available(size_t wanted);
/* Take bytes that were read out of the bucket. */
void rate_consume(size_t bytes);
/* Return the time until output may be read again; 0: it may be read now. */
uint64_t rate_wait_ns(void);

#endif
