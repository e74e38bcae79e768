# Loads the state of a shell session, and has it saved when the command ends.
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

__prism_assign() {
  eval "__prism_value=\$__prism_$1_$2"
  [ "$__prism_value" ] || { command unset -v "$2"; return "$?"; }
  command export "$2=${__prism_value#*=}" || return 1
  case ${__prism_value%%=*} in *x*) ;; *) command export -n "$2" ;; esac
}

# ── saving ──

# Saves the state once, and keeps $?. $1 is empty unless the command has ended the shell. The other
# arguments are those of the shell.
__prism_save() {
  __prism_status=$? __prism_flags=$- __prism_has_ended=$1
  # A job that gets a signal directly after its start can still have the trap of its parent.
  case ${BASHPID:-$$} in "$$") ;; *) __prism_file= ;; esac
  case ${__prism_file:+$__prism_programs} in ?*) __prism_end_programs ;; esac
  case $__prism_file in ?*)
    __prism_nesting=${FUNCNEST-}
    case $__prism_nesting in ?*) set +a; FUNCNEST= ;; esac
    __prism_save_state "$@"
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
    __prism_entered=$PWD$__prism_newline$3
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
  [ -z "$__prism_bash" ] || __prism_check_programs
  [ -z "$__session_nesting" ] || FUNCNEST=$__session_nesting
  set "$@"
  return "$__prism_status"
}

set -f
__prism_bash=${BASH_VERSINFO+yes} __prism_start=$PWD __session_flags=
if [ "$__prism_bash" ]; then eval "$__prism_bash_script"
else eval "$__prism_saving_script$__prism_posix_script"
fi
unset __prism_bash_script __prism_posix_script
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
