# The background jobs of a session. Those of earlier commands are no children of this shell. So while
# one of them runs, functions take the place of the builtins wait, jobs, kill and disown.
#
# __session_jobs has the text of each job, by its number. __session_processes has "JOB IDENTITY" for
# each of their processes, by its pid. This code also runs with the options and aliases of the user.
#
# Bash numbers the jobs of this shell from 1. __prism_numbered has their numbers in the session, by
# their first pids. __prism_last_seen is the value of $! at the last call of wait, jobs or disown.

__prism_runs() {
  local __prism_entry=${__session_processes[$1]-}
  __prism_identify "$1" && [ "${__prism_entry#* }" = "$__prism_identity" ]
}

# In a pipeline, bash shows its jobs to no function. This lists the processes up to the last job instead.
__prism_list_processes() {
  set +f
  for __prism_pid in /proc/[0-9]*; do
    __prism_pid=${__prism_pid#/proc/}
    # Pids wrap around, and have at most 22 bits.
    (((__prism_pid - $$ & 0x3fffff) <= ($! - $$ & 0x3fffff))) || continue
    command read -r __prism_line <"/proc/$__prism_pid/comm" &&
      command echo "[1]  $__prism_pid Running  $__prism_line &"
  done
}

# Sets __prism_job to the session's number for the job %$1 of this shell, whose first pid is $2.
__prism_number_job() {
  __prism_job=${__prism_numbered[$2]-$((__prism_offset + $1))}
  __prism_offset=$((__prism_job - $1))
  __prism_numbered[$2]=$__prism_job
}

# Forgets the jobs that have ended, and adds those of this shell.
__prism_update_jobs() {
  local __prism_pid __prism_job=0 __prism_line __prism_running=()
  local __prism_offset __prism_is_listed=yes
  for __prism_pid in "${!__session_processes[@]}"; do
    if __prism_runs "$__prism_pid"; then __prism_running[${__session_processes[__prism_pid]%% *}]=yes
    else unset "__session_processes[$__prism_pid]"
    fi
  done
  for __prism_index in "${!__session_jobs[@]}"; do
    if [ "${__prism_running[__prism_index]-}" ]; then __prism_job=$__prism_index
    else unset "__session_jobs[$__prism_index]"
    fi
  done
  [ "$!" ] || return 0
  # "[1]+ PID Running   TEXT", and "   PID   | TEXT" for the other processes of a pipeline.
  __prism_listing=$(\builtin jobs -l)
  if [ -z "$__prism_listing" ] && [ "$BASHPID" != "$$" ]; then
    __prism_listing=$(__prism_list_processes)
    __prism_is_listed=
  fi
  __prism_offset=$__prism_job
  __prism_listing+=$__prism_newline
  while [ "$__prism_listing" ]; do
    __prism_line=${__prism_listing%%"$__prism_newline"*}
    __prism_listing=${__prism_listing#*"$__prism_newline"}
    __prism_index=
    case $__prism_line in \[[1-9]*)
      __prism_index=${__prism_line%%]*}
      __prism_line=${__prism_line#*]?}
    esac
    __prism_line=${__prism_line#"${__prism_line%%[! ]*}"}
    __prism_pid=${__prism_line%%[!0-9]*}
    case $__prism_is_listed$__prism_index/$__prism_pid in
      yes\[*[!0-9]*/*) ;;
      yes\[*/[1-9]*) __prism_number_job "${__prism_index#?}" "$__prism_pid" ;;
    esac
    [ "$__prism_pid" ] && __prism_identify "$__prism_pid" && [ "$__prism_parent" = "$$" ] || continue
    [ -z "${__session_processes[__prism_pid]-}" ] || continue
    [ "$__prism_is_listed" ] || ((__prism_job++))
    __prism_line=${__prism_line#*  }
    __session_jobs[__prism_job]+=" ${__prism_line#"${__prism_line%%[! ]*}"}"
    __session_processes[__prism_pid]="$__prism_job $__prism_identity"
  done
}

# Sets the array __prism_words to the arguments, with pids in the place of jobs such as %1.
# If a job is not found, it is left out, and the function fails.
__prism_resolve_jobs() {
  local __prism_word __prism_pid __prism_job __prism_numbers=(0 0 "${!__session_jobs[@]}")
  local __prism_result=0
  __prism_words=()
  for __prism_word; do
    __prism_job=0
    case $__prism_word in
      % | %% | %+)
        # If the newest job has ended unnoticed, `kill %%` must not hit an older one.
        if [ "$!" != "${__prism_last_seen-}" ] && [ -z "${__session_processes[$!]-}" ]; then
          __prism_words+=("$!")
          continue
        fi
        __prism_job=${__prism_numbers[*]: -1} ;;
      %-) __prism_job=${__prism_numbers[*]: -2:1} ;;
      %*[!0-9]*)
        for __prism_index in "${!__session_jobs[@]}"; do
          case $__prism_word in
            %\?*) [[ ${__session_jobs[__prism_index]} == *"${__prism_word#??}"* ]] ;;
            *) [[ ${__session_jobs[__prism_index]} == " ${__prism_word#%}"* ]] ;;
          esac || continue
          if ((__prism_job)); then
            __prism_say "$__prism_word: ambiguous job spec"
            __prism_result=1
            continue 2
          fi
          __prism_job=$__prism_index
        done ;;
      %*) __prism_job=$((10#${__prism_word#%})) ;;
      *) __prism_words+=("$__prism_word"); continue ;;
    esac
    [ "${__session_jobs[__prism_job]-}" ] || { __prism_say "$__prism_word: no such job"; __prism_result=1; }
    for __prism_pid in "${!__session_processes[@]}"; do
      [ "${__session_processes[__prism_pid]%% *}" != "$__prism_job" ] || __prism_words+=("$__prism_pid")
    done
  done
  return "$__prism_result"
}

# Returns whether $1 is the pid of a job that ran when this command began.
__prism_is_earlier() { [[ $__prism_earlier == *" $1 "* ]]; }

__prism_await() {
  while __prism_runs "$1"; do command -p sleep 0.05 || command -p sleep 1 || return 1; done
}

# If all arguments are jobs of this shell such as %2, adds their names in bash to __prism_words.
# It has no loop, subshell, `eval` or `array=(...)`: each makes bash forget the jobs that have ended.
__prism_resolve_new_jobs() {
  [[ $1 == %[1-9]* && $1 != %*[!0-9]* ]] || return 1
  # While the last of the earlier jobs runs, the numbers of all new jobs follow its number.
  [ "${__session_processes[__prism_last_earlier]-}" ] || return 1
  builtin kill -0 "$__prism_last_earlier" || return 1
  local __prism_job=$((${1#%} - ${__session_processes[__prism_last_earlier]%% *}))
  # Unlike `jobs`, this finds a job without removing it. This shell sends no SIGHUP anyway.
  ((__prism_job > 0)) && builtin disown -h "%$__prism_job" || return 1
  __prism_words[${#__prism_words[@]}]=%$__prism_job
  (($# == 1)) || __prism_resolve_new_jobs "${@:2}"
}

__prism_wait() {
  local __prism_word __prism_pid __prism_result=0
  # A subshell waits only for its own children.
  [ "$BASHPID" = "$$" ] || { builtin wait "$@" 2>&9; return "$?"; }
  if (($# == 0)); then
    builtin wait 2>&9 || return "$?"
    for __prism_pid in "${!__session_processes[@]}"; do __prism_await "$__prism_pid" || return 1; done
    return 0
  fi
  case $1 in -*)
    __prism_resolve_jobs "$@" || return 127
    __prism_say "wait $1 does not see the jobs of earlier commands"
    builtin wait "${__prism_words[@]}" 2>&9
    return "$?"
  esac
  for __prism_word; do
    __prism_resolve_jobs "$__prism_word" || __prism_result=127
    for __prism_pid in "${__prism_words[@]}"; do
      if __prism_is_earlier "$__prism_pid"; then
        __prism_await "$__prism_pid" || return 1
        __prism_say "$__prism_pid has ended; its exit status is unknown, as an earlier command started it"
        __prism_result=127
      else
        builtin wait "$__prism_pid" 2>&9
        __prism_result=$?
      fi
    done
  done
  return "$__prism_result"
}

__prism_kill() {
  __prism_resolve_jobs "$@" || [[ ${__prism_words[*]: -1} == [0-9]* ]] || return 1
  builtin kill "${__prism_words[@]}" 2>&9
}

__prism_disown() {
  local __prism_pid __prism_result=0 __prism_default=(%%)
  while [[ ${1-} == -* ]]; do
    case $1 in
      *h*) return 0 ;;
      *[ar]*) __prism_default=("${!__session_processes[@]}") ;;
    esac
    shift
  done
  (($#)) || set -- "${__prism_default[@]}"
  __prism_resolve_jobs "$@" || __prism_result=1
  for __prism_pid in "${__prism_words[@]}"; do
    builtin disown "$__prism_pid"
    unset "__session_processes[$__prism_pid]"
  done
  return "$__prism_result"
}

__prism_jobs() {
  local __prism_job __prism_mark __prism_numbers=(0 "${!__session_jobs[@]}")
  case $#${1-} in 0 | 1-[lpr] | 1-[lp]r | 1-r[lp]) ;; *)
    __prism_say "with the jobs of earlier commands, jobs takes only one of -l, -p, -r and -pr"
    return 2
  esac
  for __prism_job in "${!__session_jobs[@]}"; do
    __prism_resolve_jobs "%$__prism_job"
    case $__prism_job in
      "${__prism_numbers[*]: -1}") __prism_mark='+ ' ;;
      "${__prism_numbers[*]: -2:1}") __prism_mark='- ' ;;
      *) __prism_mark='  ' ;;
    esac
    case ${1-} in
      *p*) command echo "${__prism_words[0]}"; continue ;;
      *l*) __prism_mark+=${__prism_words[0]} ;;
    esac
    command printf '[%s]%s %-23s%s\n' "$__prism_job" "$__prism_mark" Running \
      "${__session_jobs[__prism_job]}"
  done
}

__prism_call_with_jobs() {
  local __prism_flags=$- __prism_result
  set +u
  unset __prism_words
  if [ "$1" = __prism_wait ] && __prism_resolve_new_jobs "${@:2}"; then
    builtin wait "${__prism_words[@]}" 2>&9
  else
    __prism_update_jobs
    "$@"
  fi
  __prism_result=$?
  [ "$1" = __prism_kill ] || __prism_last_seen=$!
  case $__prism_flags in *u*) set -u ;; esac
  return "$__prism_result"
}

__prism_resume_jobs() {
  __prism_update_jobs
  ((${#__session_jobs[@]})) || return 0
  __prism_resolve_jobs %%
  __prism_last_earlier=${__prism_words[0]}
  command printf -v __prism_earlier ' %s ' "${!__session_processes[@]}"
  for __prism_name in wait jobs kill disown; do
    declare -F "$__prism_name" || eval "$__prism_name() {
      { __prism_call_with_jobs __prism_$__prism_name \"\$@\" && :; } 9>&2 2>/dev/null
    }"
  done
}

__prism_save_jobs() {
  __prism_update_jobs
  [ "$__prism_earlier" ] || return 0
  for __prism_name in wait jobs kill disown; do
    case $(\declare -f "$__prism_name") in *__prism_call_with_jobs*) unset -f "$__prism_name" ;; esac
  done
}
