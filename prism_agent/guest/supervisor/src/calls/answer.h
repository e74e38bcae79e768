/* Writes the results of system calls into the memory of the calling programs. */
#ifndef PRISM_ANSWER_H
#define PRISM_ANSWER_H

#include <linux/seccomp.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* Write to an address in the process that is waiting for the result of a call. That process may
 * choose any address, because only its own memory changes. Returns whether all bytes were
 * written. */
bool write_answer(int listener, const struct seccomp_notif *call, uint64_t address, const void *data,
                  size_t size);

#endif
