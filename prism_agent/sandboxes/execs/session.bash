# What session.sh needs in bash for each command.

__prism_version=$((BASH_VERSINFO[0] * 100 + BASH_VERSINFO[1]))
if ((__prism_version >= 404)); then
  __prism_describe() { eval "__prism_value=\${$1+\${$1@a}=\$$1}"; }
  __prism_inherited+=' IFS PS4'
fi
__prism_builtin_list=($__prism_builtins)

# The options of a new shell, as saving sees them.
shopt -s expand_aliases
__prism_defaults=$SHELLOPTS/$BASHOPTS
[ -z "${BASH_ENV-}" ] || __prism_defaults= # that file may have set some

# Few commands need all of these scripts, and parsing them takes longer than the start of bash.
export -n __prism_saving_script __prism_bash_saving_script __prism_jobs_script __prism_repairs_script

# Evaluates the script $1 without the aliases of the user, and exports none of its functions.
__prism_define() {
  local __prism_aliases=-u
  if shopt -q expand_aliases; then __prism_aliases=-s; fi
  set +a
  shopt -u expand_aliases
  eval "$1"
  shopt "$__prism_aliases" expand_aliases
}

__prism_load_saving() {
  __prism_define "$__prism_saving_script$__prism_bash_saving_script"
  __prism_saving_script= __prism_bash_saving_script= __prism_programs=
}

# Defines the functions of session_jobs.bash. Fails if there is no job for them.
__prism_load_jobs() {
  [ -z "$__prism_has_jobs" ] || return 0
  [ "$!${__session_jobs[*]}${__session_processes[*]}" ] || return 1
  __prism_define "$__prism_jobs_script"
  __prism_has_jobs=yes
}

__prism_resume() {
  for ((__prism_index = ${#__session_directories[@]}; __prism_index--; )); do
    command pushd -n -- "${__session_directories[__prism_index]}"
  done
  if __prism_load_jobs; then __prism_resume_jobs; fi
}

# __prism_programs has the programs and variables of a plain command (see session.py). Such a command
# can change only the directory of this shell. This prepares the saving for other commands, and also if a
# name is a function, an alias or a reference, which can assign as `a[i++]`, if `set -k`, `set -x` or
# FUNCNEST is on, the file is not whole, or there are jobs.
# Saving also ends `set -v`, which would print the trap for EXIT.
__prism_check_programs() {
  case $__session_flags/$__session_nesting in *[kvx]* | */?*) __prism_programs= ;; esac
  [ "$__prism_is_loaded" ] && [ -z "$__prism_has_jobs" ] || __prism_programs=
  for __prism_name in "${__prism_program_list[@]}"; do
    if declare -F "$__prism_name" || alias "$__prism_name" || [ -R "$__prism_name" ]; then
      __prism_programs=
    fi
  done >/dev/null
  [ "$__prism_programs" ] || __prism_load_saving
}
__prism_program_list=($__prism_programs)

# After a plain command, only the status, the directory or its name can be new. Usually none is.
__prism_end_programs() {
  if [ "${PWD-}$__prism_newline${OLDPWD-}" = "${__prism_entered-}" ] &&
    [[ -z $__prism_has_ended && ${PWD-} -ef . && ! -f $__prism_file:status ]] &&
    { [[ $__prism_loaded == "$__prism_status$__prism_newline"* ]] || __prism_change_digit; }
  then __prism_file=
  else __prism_load_saving
  fi
}

# Writes a status of one digit over another, which saves 40 % of the time of a short command. The file is
# opened before it is compared, so this cannot hit one that another command has just put in its place.
__prism_change_digit() {
  [[ $__prism_status$__prism_loaded == ??"$__prism_newline"* ]] && {
    __prism_read "$__prism_file"
    [ "$__prism_value" = "$__prism_loaded" ] && command printf %s "$__prism_status"
  } 1<>"$__prism_file"
}
