# Repairs what bash prints: leaves out local and huge variables, and corrects misprinted functions.
# Few commands need this, so session_saving.bash evaluates it on demand.

# ── variables ──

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
