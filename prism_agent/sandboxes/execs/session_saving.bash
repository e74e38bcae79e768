# Prints the state of bash as code, for session_saving.sh. The output of `declare` is not enough: it
# can have local variables in the place of global ones, and code that means something else when loaded.

# Calls a function of session_repairs.bash. The aliases of the user must be gone.
__prism_repair() {
  eval "$__prism_repairs_script"
  __prism_repairs_script=
  "$@"
}

__prism_recover() {
  unset -f builtin
  builtin set +aekmuvx -f
  builtin trap - DEBUG ERR RETURN
  __session_arguments=("${@:2}")
  __session_directories=("${DIRSTACK[@]:1}")
  for __prism_name in "${__prism_builtin_list[@]}"; do
    if builtin declare -F "$__prism_name"; then
      builtin unset -f "$__prism_name"
      __prism_lose "the function $__prism_name" "Prism needs the builtin of that name"
    fi
  done
  # After an open `$(`, the parser of bash 5.2 corrupts memory. Another syntax error resets it.
  ((__prism_status == 0 || __prism_version < 502)) || command eval ')'
  # In POSIX mode, a subshell shows another value.
  if shopt -q expand_aliases; then __prism_aliases=-s; else __prism_aliases=-u; fi
  if __prism_load_jobs; then __prism_save_jobs; fi
}

__prism_print_shell() {
  command echo '__prism_options() {'
  # This also updates BASHOPTS, which misses the effects of POSIX mode.
  shopt "$__prism_aliases" expand_aliases
  # Setting all options would cost each later command 0.4 ms. Loading turns on only extglob, and
  # dotglob with GLOBIGNORE.
  if [ "$BASHOPTS" ] && [ "$SHELLOPTS/$BASHOPTS" = "$__prism_defaults" ]; then shopt -p dotglob extglob
  else
    [ "$__prism_has_ended" ] || set +o
    shopt -p
  fi
  alias -p
  command echo '}'
  command unalias -a
  set -B
  shopt -u nocasematch localvar_inherit localvar_unset
  [ -z "$__prism_has_ended" ] || __prism_repair __prism_remove_locals
  eval "__prism_omit $__prism_inherited" || return 1
  # Functions come first, because the variable POSIXLY_CORRECT forbids some of their names.
  __prism_print_functions && __prism_print_variables
}

# Sets the array __prism_lines to the lines of $1. IFS can be read-only, and `<<<` can write a file.
__prism_split() {
  if local IFS=$__prism_newline || [ -z "$1" ]; then __prism_lines=($1)
  else command mapfile -t __prism_lines <<<"$1"
  fi
}

# ── variables ──

# The names of the variables that are not saved, between spaces. At first, those that bash sets itself.
__prism_skipped=" _ BASH BASHOPTS BASHPID BASH_ALIASES BASH_ARGC BASH_ARGV BASH_ARGV0 BASH_CMDS \
BASH_COMMAND BASH_COMPAT BASH_EXECUTION_STRING BASH_LINENO BASH_MONOSECONDS BASH_SOURCE BASH_SUBSHELL \
BASH_VERSINFO BASH_VERSION COMP_WORDBREAKS DIRSTACK EPOCHREALTIME EPOCHSECONDS EUID FUNCNAME GROUPS \
HISTCMD LINENO PIPESTATUS PPID RANDOM SECONDS SHELLOPTS SHLVL SRANDOM UID "

# Sets these arrays of names: __prism_variables; __prism_converted, for those with an attribute that
# changes assigned values; __prism_unmarked, for those without the attribute t. Before bash 5.2, a line
# of a value can look like a declaration, so each array can have too many names.
__prism_list_variables() {
  __prism_variables=() __prism_converted=() __prism_unmarked=()
  __prism_listing=$(eval "command unset -v $__prism_skipped" "${!__prism_@}"; declare -p)
  __prism_split "$__prism_listing" || return 1
  for __prism_line in "${__prism_lines[@]}"; do
    __prism_line=${__prism_line:0:1000}
    __prism_line=${__prism_line%%=*}
    __prism_name=${__prism_line#declare -* }
    case $__prism_name in "$__prism_line" | "" | [0-9]* | *[!A-Za-z0-9_]*) continue ;; esac
    case $__prism_skipped in *" $__prism_name "*) continue ;; esac
    case $__prism_line in "declare -"*t*" "*) ;; *) __prism_unmarked+=("$__prism_name") ;; esac
    case $__prism_line in
      *" OPTIND") __prism_variables+=("$__prism_name") ;;
      "declare -"*[cilu]*" "*) __prism_converted+=("$__prism_name") ;;
      *) __prism_variables+=("$__prism_name") ;;
    esac
  done
}

# Sets __prism_attributes, and __prism_value to NAME=VALUE, for the variable $1. Fails if there is none.
__prism_parse_variable() {
  __prism_value=$(declare -p "$1") || return 1
  __prism_value=${__prism_value#declare -}
  __prism_attributes=${__prism_value%% *}
  __prism_value=${__prism_value#* }
}

# No program can start with a huge variable in its environment. Each list of names takes bash a time
# that grows with the square of all variables, so only a bash without compgen makes one for each letter.
__prism_clear_environment() {
  if __prism_value=$(command compgen -e) && __prism_split "$__prism_value"; then
    command export -n "${__prism_lines[@]}"
  else eval 'command export -n' '"${!'{{A..Z},{a..z},_}'@}"'
  fi
}

__prism_print_variables() {
  # The locale decides how bash quotes a secret.
  declare -p LANG LC_ALL LC_CTYPE
  command unset LANG LC_ALL LC_CTYPE
  __prism_list_variables || return 1
  ((${#__prism_listing} <= __prism_length_max)) || __prism_repair __prism_skip_large
  declare -p "${__prism_variables[@]}"
  # A value can be older than such an attribute, and must not be converted then.
  for __prism_name in "${__prism_converted[@]}"; do
    __prism_parse_variable "$__prism_name" || continue
    __prism_kind=${__prism_attributes//[!aA]}
    command printf 'declare -%s %s\n' "${__prism_kind:--}" "$__prism_value" \
      "$__prism_attributes" "$__prism_name"
  done
  return 0
}

# ── functions ──

__prism_print_functions() {
  # This needs no subshell. A bash without compgen returns 127.
  command compgen -A function -X '__prism_*' >/dev/null
  (($? != 1)) || return 0
  __prism_value=$(set +o posix; eval "unset -f $__prism_names"; declare -f)
  [ "$__prism_value" ] || return 0
  command echo '# functions'
  # Code that was loaded, and is printed the same again, needs no check.
  case $__prism_state in
    *"# functions$__prism_newline$__prism_value$__prism_newline# variables"*)
      command printf %s "$__prism_value" ;;
    *) __prism_repair __prism_repair_functions "$__prism_value" || return 1 ;;
  esac
  command echo "$__prism_newline# variables"
}
