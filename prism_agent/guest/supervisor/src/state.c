#include "state.h"

struct exec execs[EXECS_MAX];
rlim_t open_files_max, processes_max;
bool terminating;
uint64_t lease_end_ns;
const char *shared_directory;

bool in_machine;

struct exec new_exec(uint64_t number, bool terminal)
{
    return (struct exec){.number = number, .terminal = terminal, .ring = -1, .stdin_write = -1,
                         .terminal_slave = -1, .exec_error = -1, .fifo = -1, .fifo_writer = -1,
                         .pipes = {{.fd = -1}, {.fd = -1}}, .wait_offset = 0};
}

struct exec *find_exec(uint64_t number)
{
    for (int i = 0; i < EXECS_MAX; i++)
        if (execs[i].used && execs[i].number == number)
            return &execs[i];
    return NULL;
}
