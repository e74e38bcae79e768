#define _GNU_SOURCE
#include "kill.h"

#include <errno.h>
#include <sched.h>
#include <signal.h>
#include <stdlib.h>
#include <sys/wait.h>
#include <unistd.h>

#include "launch.h"

/* Send SIGKILL to all processes of the current PID namespace, except for PID 1 and this process. The
 * kernel does this atomically, so no process can fork meanwhile. Returns 0 or an errno. */
static int kill_all(void)
{
    /* A parent outside the PID namespace has pid 0 here. Without this check, a call outside a
     * sandbox would kill the processes of the machine. */
    if (getppid() != 0)
        return EINVAL;
    return kill(-1, SIGKILL) == 0 || errno == ESRCH ? 0 : errno;
}

int kill_programs(int argc, char **argv)
{
    int status;
    if (argc != 3)
        return 2;
    /* The children of this process then begin in the namespace. */
    if (setns(atoi(argv[2]), CLONE_NEWPID) != 0)
        return launch_failed("enter the PID namespace");
    pid_t pid = fork();
    if (pid == 0)
        _exit(kill_all());
    if (pid < 0 || waitpid(pid, &status, 0) != pid)
        return launch_failed("create a process in the PID namespace");
    errno = WIFEXITED(status) ? WEXITSTATUS(status) : EINTR;
    return errno ? launch_failed("kill the programs") : 0;
}
