"""Translates filters (a subset of AIP-160), orders and patterns of paths to SQL.

No text of a client becomes SQL. Field names select fixed expressions, and keys and values are
parameters. Functions raise an InvalidArgumentError.
"""

import contextlib
import re
from datetime import UTC, datetime
from typing import Final, Literal, NamedTuple

import msgspec

from prism_contract.errors import InvalidArgumentError
from prism_contract.names import shorten
from prism_contract.numerals import parse_decimal

#: Characters of a filter. A longer text is refused before it is parsed.
_LENGTH_MAX: Final = 20_000
#: Longer than any field with a valid key. `_TOKEN` needs quadratic time for a key with open quotes.
_FIELD_LENGTH_MAX: Final = 500
#: Each comparison becomes an SQL condition, so this keeps a query cheap to plan.
_COMPARISONS_MAX: Final = 50
#: Levels of nesting. This bounds the recursion of the parser.
_DEPTH_MAX: Final = 16
_TOKEN: Final = re.compile(r""""(?:[^"\\]|\\.)*"|'[^']*'|<=|>=|!=|==|:\*|[-+\w./@]+|\S""")
_OPERATORS: Final = {it: it for it in ("=", "<", "<=", ">", ">=", "!=")} | {"==": "="}
#: A decimal number, for Python and for DuckDB. Their own parsers also accept "1_0" and "nan".
_NUMBER: Final = r"[-+]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][-+]?[0-9]+)?"
#: From here on, different integers can be the same floating-point number.
_EXACT_LIMIT: Final = 2**53
#: "mixed" is a text of the user, which can be a number.
_Kind = Literal["number", "text", "mixed", "time"]


class Field(NamedTuple):
    """An expression of SQL, and the kind of its values."""

    sql: str
    kind: _Kind


_NUMBERS: Final = (
    "last_step", "commands", "failed_commands", "gaps", "last_exit_code", "data_bytes",
    "peak_memory_bytes", "recoveries", "noticed_recoveries", "resumed_recoveries", "turns",
)  # fmt: skip
_FIELDS: Final = {
    **{it: Field(it, "text") for it in ("sandbox_id", "sandbox_name", "image", "cluster_fault")},
    **{f"{it}_time": Field(f"{it}_ms", "time") for it in ("create", "update", "expire")},
    **{it: Field(it, "number") for it in _NUMBERS},
    "cpu_s": Field("(cpu_us / 1e6)", "number"),
    "duration_s": Field("((update_ms - create_ms) / 1e3)", "number"),
    "parent.sandbox_id": Field("parent_id", "text"),
    "parent.step": Field("parent_step", "number"),
}
_MAPS: Final[dict[str, _Kind]] = {"scores": "number", "metadata": "mixed", "labels": "mixed"}


class Parameters(dict[str, object]):
    """The values of the placeholders in some statements."""

    def add(self, value: object) -> str:
        """Return the placeholder of a value."""
        self[name := f"p{len(self)}"] = value
        return f"${name}"

    def used_by(self, sql: str) -> dict[str, object]:
        """Return the values for one statement."""
        return {name: self[name] for name in re.findall(r"\$(p[0-9]+)", sql)}


def parse_field(name: str, parameters: Parameters, argument: str) -> Field:
    """Return a field. `argument` is the field of the request that names it."""
    if len(name) > _FIELD_LENGTH_MAX:
        raise _invalid(argument, f"{shorten(name)} is longer than any field")
    column, _, key = name.partition(".")
    if key and column in _MAPS:
        return Field(f"{column}[{parameters.add(key)}]", _MAPS[column])
    if name not in _FIELDS:
        known = ", ".join([*(f"{it}.KEY" for it in _MAPS), *_FIELDS])
        raise _invalid(argument, f"there is no field {shorten(name)}: use {known}")
    return _FIELDS[name]


def fixed_fields_in(text: str) -> set[str]:
    """Return the fields that a valid filter names, apart from scores, metadata and labels."""
    return _FIELDS.keys() & _TOKEN.findall(text)


def parse_order(text: str, argument: str) -> tuple[str, str]:
    """Return the name of the field in an order, and ASC or DESC."""
    name, *rest = text.split() or [""]
    if [it.upper() for it in rest] not in ([], ["ASC"], ["DESC"]) or "," in name:
        raise _invalid(argument, 'name one field, such as "cpu_s" or "cpu_s desc"')
    return name, "DESC" if rest and rest[0].upper() == "DESC" else "ASC"


def mixed_sort_key(sql: str, parameters: Parameters) -> str:
    """Return a key that sorts texts: first the numbers by their values, and then all others."""
    number = f"coalesce({_to_number(sql, parameters)}, 'inf'::DOUBLE)"
    return f"if({sql} IS NULL, NULL, {{'number': {number}, 'text': {sql}}})"


def _to_number(sql: str, parameters: Parameters) -> str:
    """Return the number in a text; NULL if the text is no number."""
    is_number = f"regexp_full_match({sql}, {parameters.add(_NUMBER)})"
    return f"if({is_number}, try_cast({sql} AS DOUBLE), NULL)"


def parse_pattern(pattern: str, parameters: Parameters) -> tuple[str, str]:
    """Return the conditions that an episode has changed a matching path, and that it may have."""
    if not pattern.startswith(("/", "*")) or len(pattern) > 1000:
        text = "use a pattern that begins with / or *, such as '/repo/tests/*' or '*/conftest.py'"
        raise _invalid("changed", text)
    # Whoever writes these expects another meaning, and would silently miss episodes.
    if other := re.search(r"\*\*/|[?[{]|//|/\.\.?(/|$)", pattern):
        text = f"{other[0]!r} is not supported: use *, which matches any characters, including /"
        raise _invalid("changed", text)
    first, *others = pattern.rstrip("/").split("*")
    literals = ("".join(f"\\x{{{ord(it):x}}}" for it in each) for each in (first, *others))
    # RE2 takes linear time, and LIKE does not.
    expression = parameters.add(f"(?s)^{'.*'.join(literals)}(/|$)")
    prefix = parameters.add(first)
    matches = f"CASE WHEN starts_with(p, {prefix}) THEN regexp_matches(p, {expression}) END"
    hides = f"starts_with({prefix}, p)"
    if others:
        hides += f" OR starts_with(p, {prefix})"
    return _any_path(matches), "(lacks_paths OR " + _any_path(f"suffix(p, '/') AND ({hides})") + ")"


def _any_path(condition: str) -> str:
    return f"len(list_filter(paths, lambda p: {condition})) > 0"


def parse_filter(text: str, parameters: Parameters) -> str:
    """Return the condition of a filter. A comparison with a missing value is false."""
    if len(text) > _LENGTH_MAX:
        raise _invalid("filter", f"use at most {_LENGTH_MAX} characters")
    return _Parser(text, parameters).expression(0, end="") if text.strip() else "true"


class _Parser:
    """A recursive descent parser for one filter."""

    def __init__(self, text: str, parameters: Parameters) -> None:
        self._tokens = (it.group() for it in _TOKEN.finditer(text))
        self._parameters = parameters
        self._comparisons = 0

    def _next(self) -> str:
        return next(self._tokens, "")

    def expression(self, depth: int, end: str) -> str:
        terms = [self._term(depth)]
        words = set[str]()
        while (token := self._next()).upper() in ("AND", "OR"):
            words.add(token.upper())
            terms.append(self._term(depth))
        if token != end:
            raise _expected("AND, OR or )" if end else "AND or OR", token)
        if len(words) > 1:  # in AIP-160, OR binds tighter than AND, which few people expect
            raise _invalid("filter", "use parentheses to combine AND with OR")
        return f"({(' OR ' if 'OR' in words else ' AND ').join(terms)})"

    def _term(self, depth: int) -> str:
        if depth > _DEPTH_MAX or self._comparisons >= _COMPARISONS_MAX:
            text = f"use at most {_COMPARISONS_MAX} comparisons, at most {_DEPTH_MAX} levels deep"
            raise _invalid("filter", text)
        if (token := self._next()) == "(":
            return self.expression(depth + 1, end=")")
        if token.upper() == "NOT":
            return f"({self._term(depth + 1)} IS NOT TRUE)"
        if not token:
            raise _expected("a field", token)
        self._comparisons += 1
        field = parse_field(token, self._parameters, "filter")
        operator = self._next()
        if operator == ":*":
            is_text = field.kind == "text"
            return f"({field.sql} != '')" if is_text else f"({field.sql} IS NOT NULL)"
        if operator not in _OPERATORS:
            raise _expected(f"=, !=, <, <=, >, >= or :* after {shorten(token)}", operator)
        return self._comparison(field, _OPERATORS[operator], self._next())

    def _comparison(self, field: Field, operator: str, token: str) -> str:
        if field.kind != "mixed" or not re.fullmatch(_NUMBER, token):
            value = _parse_value(token, "text" if field.kind == "mixed" else field.kind)
            return f"({field.sql} {operator} {self._parameters.add(value)})"
        given = None
        with contextlib.suppress(InvalidArgumentError):  # too long, or not finite
            given = _parse_number(token)
        if given is None or abs(given) >= _EXACT_LIMIT:
            text = f"{shorten(token)} is too large for an exact number; for a text, use quotes"
            raise _invalid("filter", text)
        number = _to_number(field.sql, self._parameters)
        condition = f"({number} {operator} {self._parameters.add(given)})"
        if operator == "!=":  # a text that is no number differs from each number
            return f"coalesce({condition}, {field.sql} IS NOT NULL)"
        return condition


def _parse_number(text: str) -> float:
    try:
        return parse_decimal(text.removeprefix("+"), signed=not text.startswith("+"))
    except ValueError:
        raise _expected("a number such as 0.5", text) from None


def _parse_value(token: str, kind: _Kind) -> str | float:
    with contextlib.suppress(ValueError, OverflowError, msgspec.DecodeError):
        text = _unquote(token)
        if kind == "text":
            return text
        if kind == "time":
            time = datetime.fromisoformat(text)
            return round(time.replace(tzinfo=time.tzinfo or UTC).timestamp() * 1000)
        return _parse_number(text)
    examples = {"text": '"HumanEval/0"', "time": '"2026-01-31T12:00:00Z"', "number": "0.5"}
    raise _expected(f"a {kind} such as {examples[kind]}", token)


def _unquote(token: str) -> str:
    if re.fullmatch(r"[-+\w./]+|'[^']*'", token):
        return token.strip("'")
    return msgspec.json.decode(token, type=str)


def _expected(what: str, token: str) -> InvalidArgumentError:
    return _invalid("filter", f"expected {what}, not {shorten(token) if token else 'the end'}")


def _invalid(argument: str, text: str) -> InvalidArgumentError:
    return InvalidArgumentError(f"{argument}: {text}", field=argument)
