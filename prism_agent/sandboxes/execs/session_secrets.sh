# Replaces the values of secrets in the state of a session, for session.sh.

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
