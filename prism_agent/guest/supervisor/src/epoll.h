/* Helpers for the epoll set, descriptors and clocks. */
#ifndef PRISM_EPOLL_H
#define PRISM_EPOLL_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/epoll.h>
#include <time.h>

/* The kind of a watched descriptor. It is stored in the upper half of the epoll data, with an index
 * in the lower half. */
enum source {
    SOURCE_LISTENER = 1,
    SOURCE_CONNECTION,
    SOURCE_SIGNAL,
    SOURCE_OUTPUT, /* index: 2 * exec + stream */
    SOURCE_INPUT,  /* index: exec */
    SOURCE_FORWARD,  /* index: 2 * forward + endpoint */
    SOURCE_CALLS,
    /* These are used only for virtual machines. */
    SOURCE_CHANNEL,
    SOURCE_NEW_PEER,
    SOURCE_NEW_STREAM,
    SOURCE_STREAM, /* index: stream */
    SOURCE_CONSOLE,
    SOURCE_NEW_SAVING,
    SOURCE_SAVING,
};

extern int epoll_fd;

/* Add a descriptor to the epoll set. False if that fails. */
bool watch(int fd, enum source source, uint32_t index, uint32_t events);
/* Change the events that a watched descriptor is watched for. */
void change_watch(int fd, enum source source, uint32_t index, uint32_t events);
void unwatch(int fd);

/* Close a descriptor, unless it is -1, and set it to -1. */
void close_fd(int *fd);

uint64_t now_ns(clockid_t clock);

#endif
