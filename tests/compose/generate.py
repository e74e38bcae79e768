"""Writes random compose projects from values that are easy to read in a wrong way."""

from pathlib import Path
from random import Random
from typing import Final

#: The environment of both programs.
VARIABLES: Final = {"SET": "abc", "EMPTY": "", "YES": "true", "TWO": "2", "HOME": "/nonexistent"}
_SCALARS: Final = (
    "yes", "NO", "on", "Off", "y", "~", "null", "True", "FALSE", "tRue", "12:30", "1:2:3", "010",
    "089", "0o17", "0x1F", "0X1f", "0b11", "1_000", "_1", "+1", "-0", "1.10", "1.", ".5", "-.5e3",
    "1e3", "1E6", "1e-5", "0.0001", "123456.7", "1234567.0", "1e400", "1.2.3", "=", "0x",
    "12345678901234567890123", "'010'", '"true"', "!!str 1.10", "a b", "''", '"a\\tb\\u00e9"',
    "2024-01-01", "'2024-01-01'", "2024-13-01", "2024-1-2 3:04:05", "2024-01-01T10:00:00.50+02:00",
    "2024-01-01t10:00:00Z", "2024-01-01T10:00:00", "!!float 1000000", "!!int '3'", "", "a\tb",
    "+18446744073709551615", "Grüße 😀", "http://a/b?c=d#e", "*value", "&value own", "a # b",
    "|\n        two\n        lines", ">-\n        folded\n\n        $SET", "|+ # kept\n        a\n",
    "plain\n        continued", '"escaped\\\n        break"', "'it''s'", "C:\\dir\\new", "1", "2",
)  # fmt: skip
_EXPANSIONS: Final = (
    "$SET", "${SET}", "$UNSET", "$$", "$$SET", "$", "$1", "$-", "a", "}", "{", "-", "$FROM_DOTENV",
    "$COMPOSE_PROJECT_NAME", "${EMPTY:-x}", "${EMPTY-x}", "${UNSET:-$SET}", "${SET:+z}",
    "${UNSET-${EMPTY:-y}}", "${EMPTY+z}", "${UNSET:+z}", "${SET:?no}", "${UNSET:-{a}}",
    "${SET:-{a}}", "${UNSET:-$$}", "${UNSET:-a:-b}", "${UNSET:-{}}", "${SET:-{{a}}}", "$PWD",
    "${SET:-{}x}", "${UNSET:-${UNSET:-${SET}}}", "$A", "$COMPOSE_PROFILES", "é", " ", "=",
)  # fmt: skip
_WORDS: Final = (
    "a", "-c", " ", " ", "  ", "'b c'", '"d e"', '"f\\"g"', "h\\ i", "''", '""', "#j", "$$K", "\\n",
    '"\\t"', "'\\'", "'&&'", "&&", ";", "2>x", "|", "k=l", "*", '"$$(m n)"',
)  # fmt: skip
_LINES: Final = (
    "A=1", "export B=2", "C = spaced  ", "D: yaml", "A='$SET \\' x'", 'B="$SET\\n\\"\\$\\\\ \\x"',
    "C='two\nlines'", "D=a#b #c", "E= #c", "F=$A${B:-none}", "SET", "UNSET", "# comment", "",
    "SET=own", "G=$SET", "H=a\\nb", 'I="a" # c', "J=", "K.L-M=1", "N=$$", "O=it's", "P=$V0",
    "  Q=indented", "export\tR=1", "export SET", "S=a\t# c", "T=\t'a'", "U=\xa0a\xa0", "größe=1",
    'V="\\0101\\012\\0\\c"', 'W="a\nb"', "X=a=b", "Y=C:\\new", "Z='a' A=same", "1A=digit", "A=2",
    "# f\udcfcr", "B=1 # f\udcfcr", "C='a' # f\udcfcr", "a[0]=b", "D=${E:-'x'}", "export=1", "\t",
    "E=$FROM_DOTENV", "F=$COMPOSE_PROJECT_NAME", "G=`a`", 'H={"a": 1}', "SET  ", "log-level=1",
)  # fmt: skip
#: Lines of an env file with `format: raw`.
_RAW_LINES: Final = (
    "A=$SET", 'B="quoted"', "C='a' # b ", "  D=a=b", "SET", "UNSET", "V0", "# c", "", "E=", "F=\\n",
    "discovery.type=one", "G=é",
)  # fmt: skip
#: Lines that at least one program refuses.
_WRONG_LINES: Final = (
    "A B=1", "A='open", "A=${", "A=${UNSET?}", "A=f\udcfcr", "A/B=1", "set A=1", "=1",
)  # fmt: skip
#: Docker Compose's own variables. Each can be in the environment or in `.env`.
_OWN: Final = (
    {"COMPOSE_FILE": "compose.yaml"}, {"COMPOSE_FILE": "compose.yaml:ci.yaml"},
    {"COMPOSE_FILE": "./compose.yaml;compose.override.yaml;ci.yaml", "COMPOSE_PATH_SEPARATOR": ";"},
    {"COMPOSE_FILE": "sub/base.yaml"}, {"COMPOSE_FILE": "compose.yaml:sub/base.yaml"},
    {"COMPOSE_PROFILES": "debug"}, {"COMPOSE_PROFILES": "other, debug"}, {"COMPOSE_PROFILES": "*"},
    {"COMPOSE_PROFILES": ""}, {"COMPOSE_PROJECT_NAME": "own_name"}, {"COMPOSE_PROJECT_NAME": ""},
    {"COMPOSE_ENV_FILES": "a.env"}, {"COMPOSE_ENV_FILES": "sub/.env,b.env"},
    {"COMPOSE_DISABLE_ENV_FILE": "1"}, {"COMPOSE_DISABLE_ENV_FILE": "false"},
)  # fmt: skip
_KEYS: Final = {
    "user": ("root", "'1000:1000'", "$SET"),
    "working_dir": ("/app", "/$SET"),
    "hostname": ("front", "back"),
    "runtime": ("runc", "runsc"),
    "mem_limit": ("1g", "512M", "1.5gb", "1000000000", "${TWO}G", "256MiB"),
    "cpus": ("1", "0.5", "'1.5'", "2.0", "$TWO"),
    "pids_limit": ("100", "-1", "$TWO"),
    "labels": ("[a=1, b]", "{a: 2, c: no}", "{d: 1.50}", "{a: 1, b:}", "[a=2, a=1]"),
    "tmpfs": ("/t", "[/t, /u]", "['/v:size=1m']"),
    "extra_hosts": ("['a:10.0.0.1']", "{b: 10.0.0.2}", "{a: 10.0.0.3}", "['c=10.0.0.4']"),
    "restart": ("no", "'no'", "always", "on-failure:3"),
    "tty": ("true", "yes", "'false'", "$YES"),
    "cap_drop": ("[ALL]", "[NET_RAW, CHOWN]"),
    "ulimits": ("{nofile: 2000}", "{nofile: {soft: 1000, hard: 3000}}"),
    "networks": (
        "[front]", "[front, back]", "{back: {aliases: [www]}}", "{back: , default: }", "[]",
        "{back: {aliases: [api]}}", "[same]",
    ),
    "ports": (
        "[80]", "[22:22]", "['3000-3002:4000-4002']", "['53:53/udp', '[::1]:81:80']",
        "['127.0.0.1::90']", "[{target: 443, published: '8443'}]", "['8000-8002:80']",
    ),
    "volumes": (
        "[./dir:/a]", "['./dir:/a/:ro,z']", "[data:/a:ro]", "['data:/b:nocopy']", "[./new:/c]",
        "[.:/app, /app/modules]", "[./a.env:/e:ro]", "[named_one:/n, outer:/o]", "[~/x:/x]",
        "[{type: bind, source: dir, target: /a, read_only: $YES}]",
        "[{type: volume, source: data, target: /a, volume: {nocopy: true}}]",
    ),
    "secrets": ("[key]", "[{source: key, target: other}]", "[token, {source: key, target: /k}]"),
    "configs": ("[text]", "[{source: text, target: /etc/text}]"),
    "depends_on": (
        "[db]", "{db: {condition: service_healthy, restart: true}}",
        "{debug: {condition: service_started, required: false}}",
    ),
    "links": ("[db]", "[db:database]"),
    "healthcheck": (
        "{test: a b}", "{test: [CMD, a, b], interval: 1.5m}", "{disable: $YES}", "{retries: $TWO}",
        "{test: [CMD-SHELL, c], timeout: 1h2m3s4ms, start_period: 0s}", "{test: [NONE]}",
        "{test: [CMD, curl, http://localhost/?a=1]}",
    ),
    "build": (
        ".", "dir", "{target: last}", "{context: dir, dockerfile: Other}",
        "{args: [SET, UNSET, A=1]}", "{args: {A: 1.0, B: no, SET: }}",
        "{args: [FROM_DOTENV, A=2]}",
    ),
}  # fmt: skip
_ENV_FILES: Final = (
    "a.env", "[a.env, b.env]", "[{path: no.env, required: false}, b.env]", "[b.env, a.env, b.env]",
    "[./a.env]", "[{path: raw.env, format: raw}]", "[a.env, {path: raw.env, format: raw}, b.env]",
    ".env",
)  # fmt: skip
_STEMS: Final = ("compose{}.yaml", "compose{}.yml", "docker-compose{}.yml", "docker-compose{}.yaml")
#: The last anchor with a name wins.
_ANCHORS: Final = "x-old: &value old\nx-new: &value new\nx-pairs: &pairs {A: 1, V0: merged}\n"
_SHARED: Final = """
networks: {front: , back: {internal: true, name: inner}, same: {name: inner}}
volumes: {data:, named_one: {name: my_data}, outer: {external: true}}
secrets: {key: {file: a.env}, token: {environment: SET}}
configs: {text: {content: "a $SET"}}
"""


def _quoted(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def _service(random: Random, name: str, *more: str, has_tags: bool = False) -> str:
    def joined(pieces: tuple[str, ...], most: int) -> str:
        return "".join(random.choices(pieces, k=random.randint(0, most)))

    keys = {key: random.choice(_KEYS[key]) for key in random.sample(list(_KEYS), 6)}
    for key in random.sample(("command", "entrypoint"), random.randint(0, 2)):
        keys[key] = random.choice((_quoted(joined(_WORDS, 8)),) * 4 + ("[a, 'b c']", "[]", "null"))
    if random.random() < 0.6:
        keys["env_file"] = random.choice(_ENV_FILES)
    names = random.choices(("V0", "V1", "A", "A", "SET", "FROM_DOTENV", "log.level-1"), k=3)
    if random.random() < 0.5:
        values = (*_SCALARS, *(("!reset null",) * 6 if has_tags else ()))
        keys["environment"] = random.choice(("", "\n      <<: *pairs")) + "".join(
            f"\n      {each}: {random.choice(values)}" for each in dict.fromkeys(names)
        )
    else:
        entries = [
            each + random.choice(("", "=1", "=2", *(f"={joined(_EXPANSIONS, 3)}",) * 3))
            for each in names
        ]
        keys["environment"] = f"[{', '.join(map(_quoted, entries))}]"
    if has_tags:
        key = random.choice(list(keys))
        if keys[key] != "null":
            keys[key] = random.choice(("!reset null", f"!override {keys[key]}"))
    lines = [*more]
    for key, value in keys.items():
        end = "" if "\n" in value else random.choice(("", "", "", " ", "\t", "\t# é"))
        lines.append(key + random.choice((": ", ": ", ":\t", " : ")) + value + end)
    return f"  {name}:\n" + "".join(f"    {line}\n" for line in lines)


def _save(path: Path, text: str, random: Random) -> None:
    """Write a file as one of several editors does. A surrogate stands for a Windows-1252 byte."""
    if random.random() < 0.2:
        text = text.removesuffix("\n")
    if random.random() < 0.3:
        text = text.replace("\n", "\r\n")
    if random.random() < 0.002:
        path.write_bytes(text.encode("utf-16", "replace"))
    else:
        path.write_bytes(text.encode(random.choice(("utf-8", "utf-8-sig")), "surrogateescape"))


def _env_text(lines: tuple[str, ...], random: Random) -> str:
    chosen = random.choices(lines, k=4)
    if random.random() < 0.01:
        chosen.append(random.choice(_WRONG_LINES))
    return "".join(f"{each}\n" for each in chosen)


def write_project(directory: Path, random: Random) -> dict[str, str]:
    """Create a project in a new directory, and return the environment in which to read it."""
    environment = dict(VARIABLES)
    own: dict[str, str] = {}
    for each in random.sample(_OWN, random.randint(0, 3)):
        (environment if random.random() < 0.4 else own).update(each)
    for folder in (directory, directory / "sub"):
        (folder / "dir").mkdir(parents=True)
        for name, lines in (("a.env", _LINES), ("b.env", _LINES), ("raw.env", _RAW_LINES)):
            _save(folder / name, _env_text(lines, random), random)
        text = f"FROM_DOTENV={folder.name}\nSET=hidden\n{_env_text(_LINES, random)}"
        if folder == directory:
            text += "".join(f"{name}={value}\n" for name, value in own.items())
        _save(folder / ".env", text, random)

    image = "image: busybox"
    services = f"services:\n  db: {{{image}}}\n  debug: {{{image}, profiles: [debug]}}\n"
    base = _ANCHORS + _SHARED + services
    _save(directory / "sub/base.yaml", base + _service(random, "base", image), random)
    head = random.choice(("", "---\n", "version: '3.8'\n")) + random.choice(
        ("", "name: my_${SET}\n", "name: My.App\n")
    )
    head += random.choice(
        (
            "",
            "",
            "include: [sub/base.yaml]\n",
            "include: [{path: sub/base.yaml, env_file: b.env}]\n",
        )
    )
    first = random.choice((image, "<<: *common", "extends: {file: sub/base.yaml, service: base}"))
    text = (
        f"{head}{_ANCHORS}x-common: &common {{{image}, user: common}}{_SHARED}{services}"
        f"  unused: {{{image}, profiles: [{random.choice(('other', 'none'))}], env_file: "
        f"{random.choice(('a.env', 'a.env', 'missing.env'))}}}\n"
        + _service(random, "web", first)
        + _service(random, "worker", "extends: web", has_tags=random.random() < 0.3)
    )

    def override() -> str:
        name = random.choice(("web", "worker"))
        return f"{_ANCHORS}services:\n{_service(random, name, has_tags=random.random() < 0.5)}"

    if random.random() < 0.15:
        text += f"---\n{override()}"
    _save(directory / "ci.yaml", override(), random)
    if "COMPOSE_FILE" in environment | own:
        _save(directory / "compose.yaml", text, random)
        _save(directory / "compose.override.yaml", override(), random)
        return environment
    for name in random.sample(_STEMS, random.choice((1, 1, 2))):
        _save(directory / name.format(""), f"{text}  {name.format('')}: {{{image}}}\n", random)
    for name in random.sample(_STEMS, random.randint(0, 2)):
        _save(directory / name.format(".override"), override(), random)
    return environment
