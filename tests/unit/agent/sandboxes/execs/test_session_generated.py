"""Generated sequences of commands give the same answers in a session as in one long-lived bash.

They leave out only the differences that the docstring of `execs/session.py` lists.
"""

import os
import re
from pathlib import Path
from random import Random

import pytest

from tests.rigs.seeds import seeds
from tests.unit.agent.sandboxes.execs.shells import Session, run_in_one_shell

#: A longer search sets more.
SEEDS = int(os.environ.get("PRISM_TEST_SESSIONS", "6"))
#: Commands in one sequence.
LENGTH = 10
#: The alternatives for each @SYMBOL, with commas or line breaks between them. ⏎ is a line break in
#: a command. The first alternative is never recursive.
GRAMMAR = {
    "CHANGE": r"""
        declare @NAME=@VALUE, export @NAME=@VALUE, export @NAME, export -n @NAME, unset @NAME
        declare -@ATTRIBUTE @NAME, declare +@ATTRIBUTE @NAME, declare -r R=@VALUE, declare -n ref=A
        list+=(@VALUE), list[7]=@VALUE, declare -A map; map['k ]']=@VALUE, unset list map
        unset n; n=@VALUE; declare -i n, unset n; declare -i n=1; n+=2, [[ ab =~ a(.) ]]
        IFS=@VALUE, unset IFS, export LC_ALL=C, unset LANG, CDPATH=/usr, GLOBIGNORE=x, FUNCNEST=3
        set -o @OPTION, set -o @OPTION, set +o @OPTION, shopt -s @SHOPT, shopt -u @SHOPT
        set -- @VALUE @VALUE, set --, umask 027, ulimit -Sn 200, (exit 3), false | true
        cd @DIRECTORY, cd @DIRECTORY, pushd @DIRECTORY, popd, alias @ALIAS=@VALUE, unalias -a
        @DEFINITION, @DEFINITION, @DEFINITION, @DEFINITION, unset -f f, export -f g, declare -ft f
        [[ -o posix ]] || function @SHADOW { command echo mine; }
    """,
    "END": "@CHANGE, @CHANGE, @CHANGE, end() { declare @NAME=1 IFS=@VALUE list; EXIT; }; end",
    "PLAIN": """
        true, false, cd @DIRECTORY, cd @DIRECTORY && false, @NAME=1 printenv @NAME, cat <<E⏎A=1⏎E
    """,
    "NAME": "A, B, OLD, HOME, TERM, PS4",
    "VALUE": r"""
        1, '', Ab, 'a  b', "it's", '"$x`\', $'a\nb', $'\xff\t', é, '*', -n, :, $'\ndeclare -i A=1\n'
    """,
    "ATTRIBUTE": "x, l, u, t",
    "OPTION": """
        pipefail, posix, allexport, braceexpand, errtrace, functrace, hashall, noclobber, noglob
        nounset, physical
    """,
    "SHOPT": """
        extglob, nullglob, failglob, dotglob, nocasematch, lastpipe, xpg_echo, inherit_errexit
        expand_aliases, cdable_vars
    """,
    "DIRECTORY": "/usr, /bin, lib, .., -, /none",
    "ALIAS": "ll, eval, local, printf, return, mv, trap",
    "SHADOW": "a-b, a.b, printf, mv, trap, wait, time, exit",
    "DEFINITION": "f() { @LIST}, g()⏎{⏎@LIST}, function f { @LIST}, g() ( @LIST)",
    "LIST": "@STATEMENT, @STATEMENT@LIST",
    "STATEMENT": r"""
        echo one;, echo "} )" ${#} # }⏎, cat <<E⏎data $# }⏎E⏎, cat <<-'E' | cat⏎$x )⏎E⏎
        cat <<E && echo and⏎data⏎E⏎, if @LISTthen @LISTfi;, if cat <<E⏎data⏎E⏎then @LISTfi⏎
        for _ in 1 2; do @LISTdone;, until @LISTdo :; done⏎, case a in a) @LIST⏎;; esac;
        { @LIST} 2>&1;, ( @LIST);, cat <<<word;
    """,
}
#: What `exit 3` in the function `end` does to a session, in a shell that lives on.
EXIT = "builtin return; }; end; set +aufCEPT +o pipefail -Bh --; (builtin exit 3)"
#: Prints all that the commands can change.
PROBE = """echo "$?" "$#" "$@"; pwd; dirs; umask; ulimit -n; set +o; shopt -p; alias -p
declare -p A B OLD HOME TERM PS4 R ref list map n IFS LANG LC_ALL OLDPWD FUNCNEST
echo "${BASH_REMATCH[1]-}"; printenv A B OLD HOME; type -t a-b a.b printf mv trap wait exit
declare -pf f g; f; g
"""


def expand(text: str, random: Random, depth: int = 0) -> str:
    def choose(symbol: re.Match[str]) -> str:
        choices = re.split(r", |\n +", GRAMMAR[symbol[1]].strip())
        return expand(random.choice(choices) if depth < 7 else choices[0], random, depth + 1)

    return re.sub(r"@([A-Z]+)", choose, text).replace("⏎", "\n")


def lines(output: str) -> list[str]:
    """Return the lines of an output. Each command of a session counts its lines from 1."""
    return re.sub(r"(bash|main|environment): (line \d+: )?", "", output).splitlines()


@pytest.mark.parametrize("seed", seeds(range(SEEDS)))
def test_a_session_answers_as_one_long_lived_bash(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    texts = [PROBE + "@CHANGE⏎@CHANGE⏎@CHANGE⏎@END"] * LENGTH + ["@PLAIN"] * (LENGTH // 2)
    random.shuffle(texts)
    commands = [expand(it, random) for it in texts]
    run = Session(tmp_path)
    answers = run_in_one_shell(tmp_path, [it.replace("EXIT; }; end", EXIT) for it in commands])
    for command, expected in zip(commands, answers, strict=True):
        print(command.removeprefix(PROBE), end="\n\n")
        assert lines(run(command.replace("EXIT", "builtin exit 3"))) == lines(expected)
