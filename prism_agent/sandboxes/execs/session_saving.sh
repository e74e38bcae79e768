# Writes the file of a session, for session.sh. session_saving.bash or session_posix.sh prints the
# parts that depend on the shell. Bash parses this with the variables and options of the user.

__prism_lose() { __prism_say "the session does not keep $1: $2"; }

__prism_equals() {
  __prism_describe "$2"
  eval "[ \"\$__prism_value\" = \"\$__prism_$1_$2\" ]"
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

# Takes the arguments of __prism_save.
__prism_save_state() {
  __prism_recover "$@"
  if [ "$!" ]; then
    __prism_identify "$!"
    __session_last_job=$! __session_last_identity=$__prism_identity
  fi
  [ -z "$__prism_has_ended" ] || __prism_flags=
  __session_flags=$__prism_flags __session_nesting=$__prism_nesting
  __prism_write || __prism_say "the session keeps its earlier state:" \
    "the new one is too large, or cannot be written to $__prism_file"
}
