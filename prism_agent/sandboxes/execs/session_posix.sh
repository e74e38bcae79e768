# What session.sh needs in dash and BusyBox, in the place of the scripts for bash.

unset __prism_saving_script __prism_bash_saving_script __prism_jobs_script __prism_repairs_script
__prism_programs=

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
