# Loads the state of a shell session, and defines the functions that save it (docs/adr/0241).
# It runs in the sandbox: in bash, or else in dash or BusyBox. session.py sets its inputs.
#
# The file of a session has the last exit status in its first line, and then shell code.
# Variables named __session_* are saved with those of the user, and __prism_* are not.
# `command` bypasses the functions of the user, and makes errors of special builtins non-fatal.
# Each `return` has a number: in a trap, its default is the status from before the trap.

__prism_newline='
'

# Sets __prism_value to the content of the file $1, without newlines at its end.
__prism_read() {
  if [ ! -f "$1" ]; then __prism_value=
  elif [ "$__prism_bash" ]; then __prism_value=$(<"$1")
  else __prism_value=$(command -p cat "$1")
  fi
}

# ── secrets ──

# Replaces each $2 by $3 in the text $1, and sets __prism_value to the result.
__prism_replace() {
  if [ "$__prism_bash" ]; then __prism_value=${1//"$2"/"$3"}; return 0; fi
  __prism_value=
  while case $1 in *"$2"*) ;; *) break ;; esac; do
    __prism_value=$__prism_value${1%%"$2"*}$3
    set -- "${1#*"$2"}" "$2" "$3"
  done
  __prism_value=$__prism_value$1
}

# Both take a text and its placeholder, and change __prism_state.
__prism_hide() {
  case $__prism_state in *"$1"*)
    __prism_replace "$__prism_state" "$1" "$2"
    __prism_state=$__prism_value
  esac
}
__prism_reveal() { __prism_hide "$2" "$1"; }

# Calls $1 for each form that the secret $3, whose id is $2, can have in shell code, and for each of
# its words. Texts below 8 characters are skipped, because they also occur by chance.
__prism_secret() {
  local __call="$1" __id="$2" __secret="${3%"$__prism_newline"}" __each __other __shape
  local LC_ALL=C IFS="$__prism_newline 	\"'\\\$\`=,:@"
  [ ${#__secret} -ge 8 ] || return 0
  if [ "$__prism_bash" ]; then
    __other=$__secret
    for __each in \\ \" \$ \`; do __other=${__other//"$__each"/"\\$__each"}; done
    command printf -v __each %q "$__prism_newline$__secret"
    __prism_replace "$__secret" \' "'\\''"
    set -- "$__other" "${__each:4:${#__each}-5}" "$__prism_value" "$__secret"
  else
    __prism_replace "$__secret" \' "'\"'\"'"
    __prism_replace "$__prism_value" "\"''\"" ""
    set -- "${__prism_value%\'}" "$__secret"
  fi
  # The placeholder says in which kinds of quotes a form is valid, because the secret can change.
  for __each; do
    __shape=
    for __other; do [ "$__each" = "$__other" ]; __shape=$__shape$?; done
    "$__call" "$__each" "%secret%$__id%$__shape%"
  done
  set -- $__secret
  __other=0
  for __each; do
    __other=$((__other + 1))
    [ ${#__each} -lt 8 ] || "$__call" "$__each" "%secret%$__id%$__other/$#%"
  done
}

# ── variables that the shell has inherited; a copy is "=VALUE", or empty if the variable is unset ──

__prism_copy() {
  __prism_value=$1; shift
  for __prism_name; do
    eval "__prism_${__prism_value}_$__prism_name=\${$__prism_name+=\$$__prism_name}"
  done
}

__prism_equals() { eval "\\[ \"\${$2+=\$$2}\" = \"\$__prism_$1_$2\" ]"; }

__prism_assign() {
  eval "__prism_value=\$__prism_$1_$2"
  if [ "$__prism_value" ]; then command export "$2$__prism_value"; else command unset -v "$2"; fi
}

# Unsets the variables that the session has not changed, so that they are not saved.
__prism_omit() {
  __prism_removed=
  for __prism_name; do
    if eval "\\[ \"\$__prism_call_$__prism_name\" ]" && __prism_equals call "$__prism_name"; then
      __prism_assign saved "$__prism_name" || return 1
    fi
    if __prism_equals base "$__prism_name"; then command unset -v "$__prism_name"
    elif __prism_equals none "$__prism_name"; then __prism_removed="$__prism_removed $__prism_name"
    fi
    unset "__prism_base_$__prism_name" "__prism_call_$__prism_name" "__prism_saved_$__prism_name"
  done
}

# ── saving ──

# Prints the state as shell code. Needs a subshell.
__prism_dump() {
  command printf 'unset -v _%s\numask ' "$__prism_removed"; command umask
  for __prism_name in c n s v; do
    command printf 'ulimit -S -%s ' "$__prism_name"; command ulimit -S "-$__prism_name"
  done
  eval "\\unset -v $__prism_names; \\unset -f $__prism_names"
  unset RANDOM SRANDOM SECONDS EPOCHSECONDS EPOCHREALTIME LINENO SHLVL FUNCNAME
  if [ "$1" ]; then
    unset BASH BASHPID BASH_{ALIASES,ARGV0,CMDS,COMMAND,COMPAT,EXECUTION_STRING,MONOSECONDS} \
      BASH_{SUBSHELL,VERSION} COMP_WORDBREAKS DIRSTACK GROUPS HISTCMD
    # The locale decides how bash quotes a secret.
    declare -p LANG LC_ALL LC_CTYPE; unset LANG LC_ALL LC_CTYPE
    declare -p; declare -f; set +o; shopt -p; alias -p
  else
    set; export -p; readonly -p; set +o
  fi
}

__prism_write() (
  if [ "$__prism_bash" ]; then
    eval '__session_arguments=("$@") __session_directories=("${DIRSTACK[@]:1}")'
  fi
  [ "$PWD" -ef . ] || { __prism_value=$(command pwd -P) && PWD=${__prism_value:-$PWD}; }
  eval "__prism_omit $__prism_inherited" || return 1
  __prism_state=$(__prism_dump "$__prism_bash") || return 1
  [ ${#__prism_state} -le "$__prism_length_max" ] || return 1
  __prism_secrets __prism_hide
  __prism_state=$__prism_status$__prism_newline$__prism_state
  [ "$__prism_state" != "$__prism_loaded" ] || return 0
  # A server that ends late must not undo what other commands have changed since its start.
  __prism_read "$__prism_file"
  case ${__prism_value#*"$__prism_newline"} in
    "" | "${__prism_loaded#*"$__prism_newline"}") ;;
    *) return 0 ;;
  esac
  command umask 022
  [ -d "${__prism_file%/*}" ] || command -p mkdir -p -m 700 "${__prism_file%/*}"
  command printf '%s\n' "$__prism_state" >|"$__prism_file.$$" &&
    command -p mv -f "$__prism_file.$$" "$__prism_file" && return 0
  command -p rm -f "$__prism_file.$$"
  return 1
)

# Saves the state once, and keeps $?. Descriptor 9 is the command's standard error.
__prism_save() {
  __prism_status=$? __prism_value=$-
  unset -f command eval set return declare local shopt alias [ :
  set +aeuvx -f
  if [ "$__prism_file" ]; then
    [ -z "$__prism_bash" ] || command trap - DEBUG ERR RETURN
    __session_flags=$__prism_value
    __prism_write "$@" || command echo "prism: the session keeps its earlier state:" \
      "the new one is too large, or $__prism_file cannot be written" >&9
  fi
  __prism_file=
  set +f
  return "$__prism_status"
}

# ── loading ──

# Enters the directory of the session. $1 is the directory in which this shell has started.
__prism_enter() {
  set -- "$1" "$PWD" "$OLDPWD"
  PWD=$1
  [ -z "$__prism_has_cwd" ] || return 0
  if command cd -- "$2"; then OLDPWD=$3; [ "$3" ] || unset OLDPWD; return 0; fi
  # In another directory, a command such as `rm -r *` would do harm.
  command printf 'prism: cannot enter %s, so the command did not run; the session is now in %s\n' \
    "$2" "$1" >&9
  __prism_text='\exit 1'
}

# Restores the options that would disturb this script, and $?.
__prism_begin() {
  set +f
  for __prism_name in e f u v x a; do
    case $__session_flags in *"$__prism_name"*) set "-$__prism_name" ;; esac
  done
  return "$__prism_status"
}

set -f
__prism_bash=${BASH_VERSINFO+yes} __prism_start=$PWD __session_flags=
# The variables of this call hide those of the session until the command has ended.
__prism_copy call $__prism_own
for __prism_name in $__prism_own; do command export "$__prism_name=%inherited%"; done
__prism_copy base $__prism_inherited
__prism_value=
[ ! -O "$__prism_file" ] || __prism_read "$__prism_file"
__prism_loaded=$__prism_value __prism_state=${__prism_value#*"$__prism_newline"}
__prism_status=${__prism_value%%[!0-9]*}
__prism_status=${__prism_status:-0}
case $__prism_state in *%secret%*) __prism_secrets __prism_reveal ;; esac
# One compound command, which is parsed before the aliases of the user exist.
{
  [ -z "$__prism_bash" ] || shopt -s expand_aliases ${__prism_state:+extglob}
  command eval "$__prism_state" >/dev/null </dev/null
  __prism_state=
  eval "__prism_copy saved $__prism_own
    for __prism_name in $__prism_own; do __prism_assign call \"\$__prism_name\"; done"
  __prism_enter "$__prism_start"
  [ -z "$__prism_bash" ] || eval '\set -- "${__session_arguments[@]}"
    for ((__prism_name = ${#__session_directories[@]}; __prism_name--; )); do
      \command pushd -n -- "${__session_directories[__prism_name]}"
    done' >/dev/null
  command trap '{ __prism_save "$@"; } 9>&2 2>/dev/null' EXIT
}
