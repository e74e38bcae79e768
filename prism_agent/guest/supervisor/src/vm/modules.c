#define _GNU_SOURCE
#include "modules.h"

#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

/* MODULE_INIT_COMPRESSED_FILE of Linux 5.17. */
#define IS_COMPRESSED 4

/* In names of modules, - and _ are the same. */
static char *normalize(char *name)
{
    for (char *at = name; (at = strchr(at, '-'));)
        *at = '_';
    return name;
}

static bool load_file(const char *path)
{
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    bool is_loaded = syscall(SYS_finit_module, fd, "", strstr(path, ".ko.") ? IS_COMPRESSED : 0) == 0 || errno == EEXIST;
    close(fd);
    return is_loaded;
}

static char *name_of(const char *path)
{
    return normalize(strndup(basename(path), strcspn(basename(path), ".")));
}

/* A line of modules.dep has a module, and then its dependencies, in the reverse order of
 * loading. */
static bool load_line(char *line)
{
    char path[256];
    const char *file = strsep(&line, ": \n");
    if (line && !load_line(line))
        return false;
    /* Skip a loaded module, because the kernel verifies the signature of a file before it notices
     * that the module is already loaded. */
    snprintf(path, sizeof path, "/sys/module/%s/initstate", name_of(file));
    FILE *state = fopen(path, "re");
    return !file[0] || (state && fgetc(state) == 'l') || load_file(file);
}

static bool load_named(const char *name)
{
    char *line = NULL;
    size_t size;
    for (FILE *list = fopen("modules.dep", "re"); list && getline(&line, &size, list) > 0;)
        if (strcmp(name_of(strndup(line, strcspn(line, ":"))), name) == 0)
            return load_line(line);
    return false;
}

/* The process is short-lived, so it frees nothing. */
int load_modules(const char *name)
{
    char line[512], pattern[256], module[256], *wanted = normalize(strdup(name));
    if (chdir(MODULES) != 0)
        return 1;
    if (load_named(wanted))
        return 0;
    int status = 1;
    for (FILE *list = fopen("modules.alias", "re"); list && fgets(line, sizeof line, list);)
        if (sscanf(line, "alias %255s %255s", pattern, module) == 2 && fnmatch(normalize(pattern), wanted, 0) == 0 &&
            load_named(normalize(module)))
            status = 0;
    return status;
}
