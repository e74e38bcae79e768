#define _GNU_SOURCE
#include "scripts.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

/* The kernel reads this much of a #! line. */
#define HEAD_BYTES 256
#define HAS_CRLF "the script has CRLF line ends: save it with LF"

/* Read the first line of a regular file, without its LF. Returns whether there is such a file. */
static bool read_first_line(const char *file, char line[HEAD_BYTES + 1])
{
    struct stat status;
    if (stat(file, &status) != 0 || !S_ISREG(status.st_mode))
        return false;
    int fd = open(file, O_RDONLY | O_NONBLOCK | O_NOCTTY | O_CLOEXEC);
    if (fd < 0)
        return false;
    ssize_t length = read(fd, line, HEAD_BYTES);
    close(fd);
    if (length < 0)
        return false;
    line[length] = 0;
    line[strcspn(line, "\n")] = 0;
    return true;
}

static bool starts_with(const char *text, const char *prefix)
{
    return strncmp(text, prefix, strlen(prefix)) == 0;
}

static const char *explain_interpreter(char *name)
{
    static char text[HEAD_BYTES + 64];
    name += strspn(name, " \t");
    name[strcspn(name, " \t")] = 0;
    for (char *each = name; *each; each++)
        if (*each < ' ' || *each > '~')
            *each = '?';
    snprintf(text, sizeof text, "the interpreter '%s' of its #! line cannot run", name);
    return text;
}

const char *explain_exec_error(const char *file, int error)
{
    char line[HEAD_BYTES + 1];
    if ((error != ENOENT && error != ENOEXEC) || !read_first_line(file, line))
        return NULL;
    if (starts_with(line, "\xef\xbb\xbf"))
        return "the script begins with a byte order mark: save it as UTF-8 without one";
    if (starts_with(line, "\xff\xfe") || starts_with(line, "\xfe\xff"))
        return "the script is UTF-16: save it as UTF-8 without a byte order mark";
    if (starts_with(line, "#!"))
        return strchr(line, '\r') ? HAS_CRLF : explain_interpreter(line + 2);
    if (error == ENOENT)
        return "the file exists, but its interpreter or dynamic loader does not";
    return starts_with(line, "\177ELF") ? NULL : "a script must begin with a #! line";
}

bool may_be_script(const char *name)
{
    return strchr(name, '.') || (strchr(name, '/') && !strstr(name, "/bin/"));
}

void warn_about_line_ends(const char *file)
{
    char line[HEAD_BYTES + 1];
    if (!read_first_line(file, line) || !starts_with(line, "#!") || !strchr(line, '\r'))
        return;
    /* Others, such as "perl -w" and "env -S node", treat CR as a space. */
    if (strstr(line, "sh ") || (strstr(line, "/env ") && !strstr(line, " -")))
        dprintf(STDERR_FILENO, "prism: %.400s: " HAS_CRLF "\n", file);
}
