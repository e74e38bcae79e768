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

/* `is_direct`: our own execve() starts the file, so its error explains a missing interpreter. */
static void warn(const char *file, bool is_direct)
{
    char line[HEAD_BYTES + 1];
    if (!read_first_line(file, line) || !starts_with(line, "#!") || !strchr(line, '\r'))
        return;
    const char *name = line + 2 + strspn(line + 2, " \t");
    bool is_name_broken = name[strcspn(name, " \t\r")] == '\r';
    /* Others, such as "perl -w" and "env -S node", treat CR as a space. */
    if (is_name_broken ? !is_direct : strstr(line, "sh ") || (strstr(line, "/env ") && !strstr(line, " -")))
        dprintf(STDERR_FILENO, "prism: %.400s: " HAS_CRLF "\n", file);
}

void warn_about_line_ends(const char *file)
{
    warn(file, true);
}

void warn_about_shell_command(char *const *argv)
{
    size_t length = strlen(argv[0]);
    if (length < 2 || strcmp(argv[0] + length - 2, "sh") != 0 || !argv[1] || !argv[2] ||
        (strcmp(argv[1], "-c") != 0 && strcmp(argv[1], "-lc") != 0))
        return;
    /* Only the first word: before a later one, the command may repair the script. */
    char file[HEAD_BYTES];
    length = strcspn(argv[2], " \t\n;&|<>");
    if (length >= sizeof file)
        return;
    memcpy(file, argv[2], length);
    file[length] = 0;
    if (strchr(file, '/') && may_be_script(file))
        warn(file, false);
}
