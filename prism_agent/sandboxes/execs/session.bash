# Prints the state of bash as code, for session.sh. The output of `declare` is not enough: it can have
# local variables in the place of global ones, and code that means something else when it is loaded.

__prism_version=$((BASH_VERSINFO[0] * 100 + BASH_VERSINFO[1]))
if ((__prism_version >= 404)); then
  __prism_describe() { eval "__prism_value=\${$1+\${$1@a}=\$$1}"; }
  __prism_inherited+=' IFS PS4'
fi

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
  __prism_save_jobs
}
__prism_builtin_list=($__prism_builtins)

__prism_resume() {
  for ((__prism_index = ${#__session_directories[@]}; __prism_index--; )); do
    command pushd -n -- "${__session_directories[__prism_index]}"
  done
  __prism_resume_jobs
}

__prism_print_shell() {
  command echo '__prism_options() {'
  [ "$__prism_has_ended" ] || set +o
  shopt -p
  command echo "shopt $__prism_aliases expand_aliases"
  alias -p
  command echo '}'
  command unalias -a
  set -B
  shopt -u nocasematch localvar_inherit localvar_unset
  [ -z "$__prism_has_ended" ] || __prism_remove_locals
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

__prism_skip_variable() {
  __prism_lose "the variable $1" "$2"
  __prism_skipped+=" $1 "
}

# Prints the names of local variables. Needs a subshell. Bash cannot list those of other functions, so
# this marks all global variables with the attribute t, which has no effect.
__prism_find_locals() {
  __prism_list_variables
  declare -g __prism_value || return 0
  declare -g +n "${__prism_unmarked[@]}" __prism_value
  declare -gt "${__prism_unmarked[@]}" __prism_value
  __prism_list_variables
  for __prism_name in "${__prism_unmarked[@]}"; do
    # Bash 4 has marked the target of a reference instead.
    [ -R "$__prism_name" ] && declare -gnt "$__prism_name"
    __prism_parse_variable "$__prism_name" || continue
    case $__prism_attributes in *t*) ;; *) command echo "$__prism_name" ;; esac
  done
}

# The trap for EXIT runs inside the functions that have ended the shell. Each round uncovers one level.
__prism_remove_locals() {
  for __prism_round in {1..30} last; do
    __prism_split "$(__prism_find_locals)" && ((${#__prism_lines[@]})) || return 0
    for __prism_name in "${__prism_lines[@]}"; do
      if [ -R "$__prism_name" ]; then __prism_kind=-n; else __prism_kind=-v; fi
      [ "$__prism_round" != last ] && command unset "$__prism_kind" "$__prism_name" ||
        __prism_skip_variable "$__prism_name" "it was local in a function that has ended the shell"
    done
  done
}

# Skips the largest variables, until the others fit.
__prism_skip_large() {
  __prism_length=${#__prism_listing} __prism_by_length=()
  for __prism_name in "${__prism_variables[@]}" "${__prism_converted[@]}"; do
    __prism_value=$(declare -p "$__prism_name")
    __prism_index=${#__prism_value}
    while [ "${__prism_by_length[__prism_index]}" ]; do ((__prism_index++)); done
    __prism_by_length[__prism_index]=$__prism_name
  done
  __prism_lengths=("${!__prism_by_length[@]}")
  __prism_index=${#__prism_lengths[@]}
  while ((__prism_length > __prism_length_max && __prism_index--)); do
    __prism_value=${__prism_lengths[__prism_index]}
    __prism_skip_variable "${__prism_by_length[__prism_value]}" "it is too large"
    ((__prism_length -= __prism_value))
  done
  __prism_list_variables
}

__prism_print_variables() {
  # The locale decides how bash quotes a secret.
  declare -p LANG LC_ALL LC_CTYPE
  command unset LANG LC_ALL LC_CTYPE
  __prism_list_variables || return 1
  ((${#__prism_listing} <= __prism_length_max)) || __prism_skip_large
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

# Returns whether $1 is valid code, without running it.
__prism_parses() (eval "set -n$__prism_newline$1")

# Returns whether the code $1 has something that bash is known to misprint.
__prism_is_suspect() { [[ $1 == *[!\<]'<<'[!\<]* || $1 == *coproc* ]]; }

# Returns whether bash prints a function with the valid body $1 as __prism_body.
__prism_matches() {
  __prism_value=$(eval "__prism_probe()$1${__prism_newline}declare -f __prism_probe")
  [ "${__prism_value#*'()'}" = "$__prism_body" ]
}

# Searches the text $2 for the function $1, and replaces __prism_body by its source code. The shortest
# valid body has no commands after it, so it is safe to evaluate.
__prism_find_source() {
  local __prism_rest=$2 __prism_tries=300 __prism_source __prism_tail __prism_end
  local __prism_before='(^|[^[:alnum:]_])'
  local __prism_after='([[:blank:]]*\([[:blank:]]*\)[[:space:]]*|[[:space:]]+)([{(][^)].*)'
  while [[ $__prism_rest =~ $__prism_before"$1"$__prism_after ]]; do
    __prism_rest=${BASH_REMATCH[3]}
    __prism_source= __prism_tail=$__prism_rest
    case $__prism_rest in '{'*) __prism_end='}' ;; *) __prism_end=')' ;; esac
    while [[ $__prism_tail == *"$__prism_end"* ]]; do
      __prism_source+=${__prism_tail%%"$__prism_end"*}$__prism_end
      __prism_tail=${__prism_rest:${#__prism_source}}
      case ${__prism_source: -2} in [[:alnum:]]'}') continue ;; esac
      ((__prism_tries--)) || return 1
      __prism_parses "__prism_probe()$__prism_source" || continue
      __prism_matches "$__prism_source" || break
      __prism_body=$__prism_source
      return 0
    done
  done
  return 1
}

# Sets __prism_value to the content of the file that has defined the function $1.
__prism_read_origin() {
  __prism_value=$(shopt -s extdebug; declare -F -- "$1")
  __prism_read "${__prism_value#* * }"
}

# Prints code that really defines the functions for which bash has printed $1.
__prism_repair_functions() (
  set +o posix
  shopt -s extglob
  __prism_is_intact=
  ((${#1} <= __prism_length_max)) && __prism_parses "$1" && __prism_is_intact=yes
  __prism_lines=() __prism_code=
  if [ -z "$__prism_is_intact" ] || __prism_is_suspect "$1"; then
    __prism_split "$(declare -F)" || return 1
  fi
  for __prism_line in "${__prism_lines[@]}"; do
    __prism_name=${__prism_line#* * }
    case $__prism_name in __prism_*) continue ;; esac
    __prism_repair_function "$__prism_name" || continue
    __prism_code+="function $__prism_name ()$__prism_body$__prism_newline"
    case $__prism_line in "declare -f "*) ;; *) __prism_code+=$__prism_line$__prism_newline ;; esac
  done
  [ -z "$__prism_is_intact" ] || __prism_code=$1
  command printf %s "$__prism_code"
)

# Sets __prism_body for the function $1, or fails. Bash prints some here-documents in the wrong place.
__prism_repair_function() {
  __prism_body=$(declare -f -- "$1")
  __prism_body=${__prism_body#*'()'}
  if ((${#__prism_code} + ${#__prism_body} > __prism_length_max)); then
    __prism_lose "the function $1" "it is too large"
    __prism_is_intact=
    return 1
  fi
  if [ "$__prism_is_intact" ] && ! __prism_is_suspect "$__prism_body"; then return 0; fi
  if __prism_parses "__prism_probe()$__prism_body"; then
    if ! __prism_is_suspect "$__prism_body" || __prism_matches "$__prism_body"; then return 0; fi
  fi
  __prism_is_intact=
  __prism_find_source "$1" "$__prism_text" && return 0
  __prism_find_source "$1" "$__prism_state" && return 0
  __prism_read_origin "$1"
  __prism_find_source "$1" "$__prism_value" && return 0
  __prism_lose "the function $1" "bash cannot print it correctly"
  return 1
}

__prism_print_functions() {
  __prism_value=$(set +o posix; eval "unset -f $__prism_names"; declare -f)
  [ "$__prism_value" ] || return 0
  command echo '# functions'
  # Code that was loaded, and is printed the same again, needs no check.
  case $__prism_state in
    *"# functions$__prism_newline$__prism_value$__prism_newline# variables"*)
      command printf %s "$__prism_value" ;;
    *) __prism_repair_functions "$__prism_value" || return 1 ;;
  esac
  command echo "$__prism_newline# variables"
}
