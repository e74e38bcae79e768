/* Explains why a file that exists cannot be executed. For a script that was saved on Windows, the
 * kernel says only "No such file or directory" or "Exec format error". */
#ifndef PRISM_SCRIPTS_H
#define PRISM_SCRIPTS_H

#include <stdbool.h>

/* Return the cause of `error` from execve(file), or NULL if the errno says all that is known. The
 * text is printable ASCII, and is valid until the next call. */
const char *explain_exec_error(const char *file, int error);

/* Return whether a command's name looks like that of a script, such as ./run or start.sh. */
bool may_be_script(const char *name);

/* Warn on standard error if a CR follows a #! line such as "/usr/bin/env bash" or "/bin/sh -e".
 * execve() succeeds for such a file, and the interpreter then fails for its argument. */
void warn_about_line_ends(const char *file);

/* Warn in the same way if `argv` is like `sh -c "./run.sh …"`. The shell says only "not found". */
void warn_about_shell_command(char *const *argv);

#endif
