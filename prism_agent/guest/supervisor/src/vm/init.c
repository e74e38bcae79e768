#define _GNU_SOURCE
#include "init.h"

#include <errno.h>
#include <fcntl.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../epoll.h"
#include "../state.h"
#include "inner_mounts.h"

/* With this signal, systemd stops all services. With SIGTERM, it only executes itself again. */
#define SYSTEMD_HALT (SIGRTMIN + 3)

static pid_t init_pid;
static int init_fd = -1;

static bool is_one_of(const char *text, const char *const *list)
{
    while (*list && strcmp(text, *list) != 0)
        list++;
    return *list != NULL;
}

bool starts_init(char **argv)
{
    static const char *const programs[] = {"init", "/sbin/init", "/usr/sbin/init", "/usr/local/sbin/init", NULL};
    static const char *const other_uses[] = {"--help", "--test", "--user", "--version", NULL};
    if (!in_machine || init_pid || !(is_one_of(argv[0], programs) || strcmp(basename(argv[0]), "systemd") == 0))
        return false;
    while (*++argv)
        if (is_one_of(*argv, other_uses))
            return false;
    return true;
}

/* Mount an empty /run, as after a boot. Secrets and volumes stay in it. */
static int mount_run(void)
{
    mkdir("/run", 0755);
    int old = open("/run", O_PATH | O_DIRECTORY | O_CLOEXEC);
    if (old < 0 || mount("tmpfs", "/run", "tmpfs", MS_NOSUID | MS_NODEV, "mode=0755") != 0)
        return -1;
    return repeat_inner_mounts(old, open("/run", O_PATH | O_CLOEXEC));
}

static int mount_console(int console)
{
    char path[32];
    snprintf(path, sizeof path, "/dev/pts/%s", basename(ttyname(console) ?: ""));
    mknod("/dev/console", S_IFREG | 0600, 0);
    return mount(path, "/dev/console", NULL, MS_BIND, NULL);
}

static int prepare_mounts(int console)
{
    /* The supervisor must not get these mounts: it needs its own /proc. */
    return mount(NULL, "/", NULL, MS_REC | MS_SLAVE, NULL) || (umount2("/proc", MNT_DETACH), 0) ||
           mount("proc", "/proc", "proc", MS_NOSUID | MS_NODEV | MS_NOEXEC, NULL) || mount_run() ||
           (console >= 0 && mount_console(console)) || mount(NULL, "/", NULL, MS_REC | MS_SHARED, NULL);
}

/* With this variable, an init system leaves disks, the clock and the network as they are. */
static void add_container_variable(char **environment)
{
    for (; *environment; environment++)
        if (strncmp(*environment, "container=", 10) == 0)
            return;
    environment[0] = "container=prism";
    environment[1] = NULL;
}

pid_t fork_init(int console, char **environment)
{
    int ready[2], error = EIO;
    if (pipe2(ready, O_CLOEXEC) != 0)
        return -1;
    pid_t pid = (pid_t)syscall(SYS_clone, CLONE_NEWPID | CLONE_NEWNS | CLONE_PIDFD | SIGCHLD, NULL, &init_fd, NULL, 0);
    if (pid == 0) {
        error = prepare_mounts(console) ? errno : 0;
        if (write(ready[1], &error, sizeof error) < 0 || error)
            _exit(125);
        add_container_variable(environment);
        return 0;
    }
    if (pid < 0)
        error = errno;
    close(ready[1]);
    /* The next exec needs the mounts. */
    if (pid > 0 && read(ready[0], &error, sizeof error) > 0 && !error && setns(init_fd, CLONE_NEWPID) != 0)
        error = errno;
    close(ready[0]);
    if (!error)
        return init_pid = pid;
    if (pid > 0)
        kill(pid, SIGKILL);
    close_fd(&init_fd);
    errno = error;
    return -1;
}

int join_init(void)
{
    return init_pid ? setns(init_fd, CLONE_NEWNS) : 0;
}

pid_t pid_for_programs(pid_t pid)
{
    char path[32], line[256];
    snprintf(path, sizeof path, "/proc/%d/status", (int)pid);
    FILE *status = init_pid ? fopen(path, "re") : NULL;
    while (status && fgets(line, sizeof line, status) && sscanf(line, "NSpid: %*d %d", &pid) != 1)
        ;
    if (status)
        fclose(status);
    return pid;
}

bool stop_init(void)
{
    char link[32], program[256] = "";
    if (!init_pid)
        return false;
    snprintf(link, sizeof link, "/proc/%d/exe", (int)init_pid);
    bool is_systemd = readlink(link, program, sizeof program - 1) > 0 && strstr(basename(program), "systemd");
    kill(init_pid, is_systemd ? SYSTEMD_HALT : SIGTERM);
    return true;
}

bool is_init(pid_t pid)
{
    return pid == init_pid;
}

int end_init(int status)
{
    int own = (int)syscall(SYS_pidfd_open, getpid(), 0);
    if (setns(own, CLONE_NEWPID) != 0)
        exit(1); /* no exec could start */
    close(own);
    close_fd(&init_fd);
    init_pid = 0;
    if (terminating) {
        kill(-1, SIGTERM);
        kill(-1, SIGCONT);
    }
    /* This is how the kernel reports that it has halted or powered off. */
    return WIFSIGNALED(status) && WTERMSIG(status) == SIGINT ? 0 : status;
}
