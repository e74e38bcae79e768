/* Writes the answers to system calls into the memory of the programs that make them. */
#ifndef PRISM_ANSWER_H
#define PRISM_ANSWER_H

#include <linux/seccomp.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* Write to an address of the process that waits for the answer to a call. It chooses the address freely: it
 * can only change its own memory. Returns whether all could be written. */
bool write_answer(int listener, const struct seccomp_notif *call, uint64_t address, const void *data,
                  size_t size);

#endif
