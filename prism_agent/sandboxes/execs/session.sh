# Loads the state of a shell session, and defines the functions that save it.
# It runs in the sandbox: in bash, or else in dash or BusyBox. session.py sets its inputs.
#
# The file of a session has the last exit status in its first line, and then shell code.
# FILE:status has a later status, which the agent has written for a killed shell.
# Variables named __session_* are saved with those of the user, and __prism_* are not.
# `command` bypasses the functions of the user, and makes errors of special builtins non-fatal.
# Each `return` has a number: in a trap, its default is the status from before the trap.

__prism_newline='
'
# These builtins are called without `command`, so no function with such a name can last.
__prism_builtins='command eval set unset shift return break continue declare local shopt alias [ :'

# Descriptor 9 is the command's standard error.
__prism_say() { command printf 'prism: %s\n' "$1${2:+ $2}" >&9; }
__prism_lose() { __prism_say "the session does not keep $1: $2"; }

# Sets __prism_value to the content of the file $1, without newlines at its end.
__prism_read() {
  if [ ! -f "$1" ]; then __prism_value=
  elif [ "$__prism_bash" ]; then __prism_value=$(<"$1")
  else __prism_value=$(command -p cat "$1")
  fi
}

# Sets __prism_identity and __prism_parent for the pid $1. Fails if no such process runs.
# In a fork or on another node, the same pid belongs to a process with another identity.
__prism_identify() {
  local __prism_stat= __prism_boot=
  __prism_identity=
  command read -r __prism_stat <"/proc/$1/stat" || return 1
  # A process can have a line break in its name, and then chooses the end of this line.
  case ${__prism_stat##*) } in *[!A-Za-z0-9\ -]*) return 1 ;; esac
  command read -r __prism_boot </proc/sys/kernel/random/boot_id
  eval "\\set -- ${__prism_stat##*) }"
  __prism_parent=$2
  __prism_identity=$__prism_boot/${20}
  [ "$1" != Z ]
}

# ── inherited variables; a copy is "ATTRIBUTES=VALUE", or empty if the variable is unset ──

# Sets __prism_value to a copy of the variable $1.
__prism_describe() { eval "__prism_value=\${$1+x=\$$1}"; }

__prism_copy() {
  __prism_kind=$1
  shift
  for __prism_name; do
    __prism_describe "$__prism_name"
    eval "__prism_${__prism_kind}_$__prism_name=\$__prism_value"
  done
}

__prism_equals() {
  __prism_describe "$2"
  eval "[ \"\$__prism_value\" = \"\$__prism_$1_$2\" ]"
}

__prism_assign() {
  eval "__prism_value=\$__prism_$1_$2"
  [ "$__prism_value" ] || { command unset -v "$2"; return "$?"; }
  command export "$2=${__prism_value#*=}" || return 1
  case ${__prism_value%%=*} in *x*) ;; *) command export -n "$2" ;; esac
}

# Unsets the variables that the session has not changed, so that they are not saved. For the others,
# prints code that removes their inherited values.
__prism_omit() {
  for __prism_name; do
    if eval "[ \"\$__prism_call_$__prism_name\" ]" && __prism_equals call "$__prism_name"; then
      __prism_assign saved "$__prism_name" || return 1
    fi
    if __prism_equals base "$__prism_name"; then command unset -v "$__prism_name"
    else
      case " $__prism_added " in *" $__prism_name "*) ;; *) command echo "unset -v $__prism_name" ;; esac
    fi
    unset "__prism_base_$__prism_name" "__prism_call_$__prism_name" "__prism_saved_$__prism_name"
  done
}

# ── for sh; session.bash replaces these functions ──

# Undoes all changes of the command that would disturb this script.
__prism_recover() {
  eval "\\unset -f $__prism_builtins"
  set +aemuvx -f
  command unalias -a
}

# Prints the definition of __prism_options, and then the variables.
__prism_print_shell() {
  [ "$__prism_has_ended" ] || { command echo '__prism_options() {'; set +o; command echo '}'; }
  if [ "$__prism_has_locals" ]; then
    __prism_say "sh has ended in a function with local variables, which hide those of the session"
    return 1
  fi
  eval "__prism_omit $__prism_inherited" || return 1
  eval "unset -v $(__prism_find_large) $__prism_names"
  unset RANDOM EPOCHSECONDS EPOCHREALTIME LINENO SHLVL FUNCNAME
  set
  command export -p
  command readonly -p
}

__prism_find_large() {
  IFS=$__prism_newline
  for __prism_name in $(set); do
    __prism_name=${__prism_name%%=*}
    case $__prism_name in "" | [0-9]* | __prism_* | *[!A-Za-z0-9_]*) continue ;; esac
    eval "[ \${#$__prism_name} -le $__prism_length_max ]" && continue
    __prism_lose "the variable $__prism_name" "it is too large"
    command printf '%s ' "$__prism_name"
  done
}

__prism_clear_environment() { :; }

__prism_resume() {
  alias local='local __prism_has_locals=yes'
  [ "$__session_last_job" ] && __prism_identify "$__session_last_job" || return 0
  wait() {
    __prism_say "sh cannot wait for the jobs of earlier commands" 9>&2
    command wait "$@"
  }
}

# ── saving ──

# Prints the state as shell code. Needs a subshell.
__prism_dump() {
  [ "$PWD" -ef . ] || { __prism_value=$(\command pwd -P) && PWD=${__prism_value:-$PWD}; }
  __prism_print_shell || return 1
  command printf 'command umask '
  command umask
  for __prism_name in c n s v; do
    command printf 'command ulimit -S -%s ' "$__prism_name"
    command ulimit -S "-$__prism_name"
  done
  command echo '__prism_is_loaded=yes'
}

__prism_write() {
  __prism_state=$(__prism_dump) || return 1
  # Most commands change nothing, and need no second subshell.
  [ ! -f "$__prism_file:status" ] && __prism_is_unchanged && return 0
  __prism_replace_file
}

__prism_is_unchanged() { [ "$__prism_status$__prism_newline$__prism_state" = "$__prism_loaded" ]; }

__prism_replace_file() (
  [ -z "$__prism_bash" ] || { shopt -u expand_aliases nocasematch; set -B; }
  if [ -f "$__prism_file:status" ]; then
    __prism_clear_environment
    command -p rm -f "$__prism_file:status"
  fi
  # Variables, functions, and all the rest.
  [ "${#__prism_state}" -le "$((3 * __prism_length_max))" ] || return 1
  __prism_secrets __prism_hide
  __prism_is_unchanged && return 0
  # A server that ends late must not undo what other commands have changed since its start.
  __prism_read "$__prism_file"
  __prism_loaded=${__prism_loaded#*"$__prism_newline"}
  case ${__prism_value#*"$__prism_newline"} in
    "" | "$__prism_loaded" | "$__prism_state") ;;
    *)
      [ "$__prism_state" = "$__prism_loaded" ] ||
        __prism_lose "the changes of this command" "another command has changed it in the meantime"
      return 0
  esac
  __prism_clear_environment
  command umask 022
  [ -d "${__prism_file%/*}" ] || command -p mkdir -p -m 700 "${__prism_file%/*}"
  command printf '%s\n' "$__prism_status" "$__prism_state" >|"$__prism_file.$$" &&
    command -p mv -f "$__prism_file.$$" "$__prism_file" && return 0
  command -p rm -f "$__prism_file.$$"
  return 1
)

# Saves the state once, and keeps $?. $1 is empty unless the command has ended the shell. The other
# arguments are those of the shell.
__prism_save() {
  __prism_status=$? __prism_flags=$- __prism_has_ended=$1
  # A job that gets a signal directly after its start can still have the trap of its parent.
  case ${BASHPID:-$$} in "$$") ;; *) __prism_file= ;; esac
  case $1/$__prism_programs in /?*) __prism_skip_saving ;; esac
  case $__prism_file in ?*)
    __prism_nesting=${FUNCNEST-}
    case $__prism_nesting in ?*) set +a; FUNCNEST= ;; esac
    __prism_recover "$@"
    if [ "$!" ]; then
      __prism_identify "$!"
      __session_last_job=$! __session_last_identity=$__prism_identity
    fi
    [ -z "$__prism_has_ended" ] || __prism_flags=
    __session_flags=$__prism_flags __session_nesting=$__prism_nesting
    __prism_write || __prism_say "the session keeps its earlier state:" \
      "the new one is too large, or cannot be written to $__prism_file"
  esac
  __prism_file=
  set +f
  return "$__prism_status"
}

# ── loading ──

# Enters the directory of the session, and then that of the call. $1 is the current directory.
__prism_enter() {
  set -- "$1" "$PWD" "$OLDPWD"
  PWD=$1
  if command cd -- "$2"; then
    OLDPWD=$3
    [ "$3" ] || { unset OLDPWD; command export OLDPWD; }
  else
    case $__prism_cwd in /*) ;; *) __prism_refuse "$2"; return 0 ;; esac
  fi
  [ -z "$__prism_cwd" ] || command cd -- "$__prism_cwd" || __prism_refuse "$__prism_cwd"
}

# In another directory, a command such as `rm -r *` would do harm.
__prism_refuse() {
  __prism_say "cannot enter $1, so the command did not run; the session is now in $PWD"
  __prism_text='! \:' __prism_programs=
}

# $! cannot be assigned, so this changes the text. For each $! in it, an argument says whether to do so.
__prism_replace_last_job() {
  local __done= __before __each
  for __each; do
    __before=${__prism_text%%'$!'*}
    __prism_text=${__prism_text#"$__before"??}
    if [ "$__each" = yes ]; then __each='${!:-$__session_last_job}'; else __each='$!'; fi
    __done=$__done$__before$__each
  done
  __prism_text=$__done$__prism_text
}

# The file replaces this function.
__prism_options() { :; }

# Restores the options, the aliases and $?. They would disturb this script, so they come last.
__prism_begin() {
  set -- +f
  for __prism_name in E T a e f k m u v x; do
    case $__session_flags in *"$__prism_name"*) set -- "$@" "-$__prism_name" ;; esac
  done
  __prism_options
  [ -z "$__prism_programs" ] || __prism_check_programs
  [ -z "$__session_nesting" ] || FUNCNEST=$__session_nesting
  set "$@"
  return "$__prism_status"
}

set -f
__prism_bash=${BASH_VERSINFO+yes} __prism_start=$PWD __session_flags=
[ -z "$__prism_bash" ] || eval "$__prism_bash_script"
unset __prism_bash_script
[ "$__prism_bash" ] || { unset __prism_jobs_script __prism_repairs_script; __prism_programs=; }
# The variables of this call hide those of the session until the command has ended.
__prism_copy call $__prism_own
for __prism_name in $__prism_own; do
  command unset -v "$__prism_name" && eval "$__prism_name=%inherited%"
done
__prism_copy base $__prism_inherited
__prism_read "$__prism_file:status"
__prism_status=${__prism_status:-${__prism_value%%[!0-9]*}}
__prism_value=
[ ! -O "$__prism_file" ] || __prism_read "$__prism_file"
__prism_loaded=$__prism_value __prism_state=${__prism_value#*"$__prism_newline"}
__prism_status=${__prism_status:-${__prism_value%%[!0-9]*}}
__prism_status=${__prism_status:-0}
case $__prism_state in *%secret%*) __prism_secrets __prism_reveal ;; esac
[ -z "$__prism_bash" ] || shopt -s expand_aliases ${__prism_state:+extglob}
__prism_failure="cannot load $__prism_file, so the command did not run; use another session"
trap '{ __prism_say "$__prism_failure"; } 2>/dev/null || __prism_say "$__prism_failure" 9>&2' EXIT
command eval "$__prism_state" </dev/null
[ "$__prism_is_loaded" ] || [ -z "$__prism_state" ] ||
  __prism_say "$__prism_file is damaged, so the session has lost a part of its state"
eval "__prism_copy saved $__prism_own; set -- $__prism_own"
for __prism_name; do
  __prism_assign call "$__prism_name" || __prism_say "env cannot set $__prism_name: it is read-only"
done
set --
[ -z "$__prism_bash" ] || eval 'set -- "${__session_arguments[@]}"'
__prism_enter "$__prism_start"
if [ "$__session_last_job" ] && __prism_identify "$__session_last_job"; then
  [ "$__prism_identity" = "$__session_last_identity" ] || __session_last_job=
fi
__prism_resume
[ -z "$__session_last_job" ] || eval "__prism_replace_last_job $__prism_last_job_uses"
command trap '{ __prism_save ended && __prism_value=; } 9>&2 >/dev/null 2>&1' EXIT
