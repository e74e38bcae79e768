"""Run a program against twenty inputs. The expected outputs never enter the sandbox.

Prints:
    right: 1
    wrong: 0
    endless: 0
    writes a file: 0
"""

from functools import partial

from prism_client import Prism, Sandbox


def reward(prism: Prism, program: str, tests: dict[str, str]) -> float:
    """Return 1 if a program prints the expected output for each input, and otherwise 0."""

    def passes(sandbox: Sandbox) -> bool:
        setup = "cat >/main.py && chmod o-w /tmp /var/tmp /run/lock /workspace"
        sandbox.exec(setup, input=program.encode(errors="replace"), check=True)
        clean = "kill -9 -1; find /dev/shm -mindepth 1 -delete"
        command = f"{clean} && TMPDIR=/dev/shm exec python3 /main.py"
        run = partial(sandbox.exec, command, user="nobody", cpu_time=1, timeout=30, check=True)
        return all(run(input=given).stdout == expected for given, expected in tests.items())

    return prism.grade(passes, ttl="15m")


TESTS = {f"{number}\n": f"{number**2}\n" for number in range(20)}
PROGRAMS = {
    "right": "print(int(input()) ** 2)",
    "wrong": "print(int(input()) * 2)",
    "endless": "while True: pass",
    "writes a file": "open('/tmp/notes', 'w'); print(int(input()) ** 2)",
}

if __name__ == "__main__":
    with Prism() as cluster:
        for name, text in PROGRAMS.items():
            print(f"{name}: {reward(cluster, text, TESTS):g}")
