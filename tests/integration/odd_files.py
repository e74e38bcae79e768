"""Shell commands that make very deep directories and very long paths."""


def python(program: str) -> str:
    return f"python3 -c 'import os, socket\n{program}'"


def nested(depth: int, length: int) -> str:
    return python(f'for _ in range({depth}): os.mkdir("d" * {length}); os.chdir("d" * {length})')


LONG_PATHS = python(
    'name = b"a" + b"\\xff" * 249\nfor _ in range(15): os.mkdir(name); os.chdir(name)\n'
    'for n in range(18000): open(name + b"%d" % n, "w")'
)
