"""Tokens: their rows, the commands that change them, and the functions that apply the commands.

The replicated state has no secret of a token, only its digest. See `state.commands` before you
change a command, and `state.model` before you change a row.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from prism_control.state.results import Applied, RefusalKind, Refused

#: Comes after the person in the name of a token that a login has created. No other token has it.
LOGIN_MARK: Final = "#"
#: Comes before the name of a control node in the name of the token that it has made for its
#: machine.
MACHINE_PREFIX: Final = "root@"

#: All tokens together are one frame of a snapshot.
TOKENS_MAX: Final = 5000
#: The highest role, which the first token must have; same number as prism.access.v1.Role.
OPERATOR: Final = 4


class TokenRow(Struct, frozen=True, array_like=True, gc=False):
    """A token.

    Attributes:
        id: Unique; chosen by the API.
        name: Unique: NAME, or PROJECT/NAME outside the default project. A token that a login has
            created is called PERSON#NUMBER.
        role: The number of prism.access.v1.Role.
        project: The project for which the token is valid; empty: the default project. A token with
            the role of an operator is valid for all projects.
        digest: SHA-256 of the secret.
        create_ms: When the current secret was created.
        expire_ms: When the token expires; 0: never.
    """

    id: str
    name: str
    role: int
    project: str
    digest: bytes
    create_ms: int = 0
    expire_ms: int = 0

    @property
    def is_login(self) -> bool:
        """Whether the token was created by a login at the identity provider."""
        return LOGIN_MARK in self.name

    @property
    def holder(self) -> str:
        """Who uses the token: its name, or the person who has logged in."""
        return self.name.rpartition("/")[2].partition(LOGIN_MARK)[0]

    def __repr__(self) -> str:
        """Return a text without the digest, because it can get into a log."""
        return f"TokenRow({self.id!r}, {self.name!r}, role={self.role}, project={self.project!r})"


class PutToken(Struct, frozen=True, array_like=True, gc=False, tag=40):
    """Adds a token, or replaces its secret. Result: Applied, or Refused.

    Attributes:
        rotate: Whether the token exists already. If it does not, the command is refused, because
            another one has removed the token in the meantime.
    """

    token: TokenRow
    rotate: bool = False


class RemoveToken(Struct, frozen=True, array_like=True, gc=False, tag=41):
    """Removes a token. Result: Applied."""

    token_id: str


class AccessState(Struct, frozen=True, array_like=True):
    """All tokens, as a snapshot contains them."""

    tokens: tuple[TokenRow, ...]


class TokenTable:
    """The tokens by id and by digest. From the first token on, each call needs one.

    This also holds after all tokens were removed. Otherwise, who removes the last token would open
    the cluster to everybody.
    """

    def __init__(self) -> None:
        #: Whether there has ever been a token, also in another region. Part of a snapshot.
        self.required = False
        #: By id, in the order of creation.
        self.rows: dict[str, TokenRow] = {}
        #: Tokens that belong to other regions, which this table does not manage.
        self._others: dict[str, tuple[TokenRow, ...]] = {}
        #: The same tokens by id; derived.
        self.others_by_id: dict[str, TokenRow] = {}
        #: All tokens by digest; derived.
        self.by_digest: dict[bytes, TokenRow] = {}

    def find(self, token_id: str) -> TokenRow | None:
        """Return a token by its id, also one of another region."""
        return self.rows.get(token_id) or self.others_by_id.get(token_id)

    def put(self, command: PutToken, now_ms: int) -> Applied | Refused:
        """Add a token, or replace its secret."""
        token = command.token
        known = self.rows.get(token.id)
        if command.rotate and known is None:
            return Refused(RefusalKind.NOT_FOUND, "token: the token was removed", "token")
        if known is None:
            refused = self._refuse_new(token)
            if refused is not None:
                return refused
        else:
            del self.by_digest[known.digest]
        self._add(replace(token, create_ms=now_ms))
        self.required = True
        return Applied()

    def remove(self, command: RemoveToken) -> Applied:
        """Remove a token, if it exists."""
        row = self.rows.pop(command.token_id, None)
        if row is not None:
            del self.by_digest[row.digest]
        return Applied()

    def set_others(self, key: str, tokens: tuple[TokenRow, ...]) -> None:
        """Replace some tokens that belong to another region."""
        for row in self._others.pop(key, ()):
            if self.others_by_id.get(row.id) is row:
                del self.others_by_id[row.id]
            if self.by_digest.get(row.digest) is row:
                del self.by_digest[row.digest]
        for row in tokens:
            self.others_by_id.setdefault(row.id, row)
            self.by_digest.setdefault(row.digest, row)
        if tokens:
            self._others[key] = tokens

    def remove_project(self, project: str) -> None:
        """Remove the tokens that are valid only for a project."""
        for row in list(self.rows.values()):
            if row.project == project and row.role < OPERATOR:
                self.remove(RemoveToken(row.id))

    def _refuse_new(self, token: TokenRow) -> Refused | None:
        if not self.required and token.role != OPERATOR:
            return Refused(
                RefusalKind.INVALID,
                "role: the first token of a cluster must have the role operator, because every "
                "call needs a token from then on",
                "role",
            )
        if any(each.name == token.name for each in self.rows.values()):
            return Refused(
                RefusalKind.ALREADY_EXISTS, f"name: there is already a token {token.name}", "name"
            )
        if len(self.rows) >= TOKENS_MAX:
            return Refused(
                RefusalKind.INVALID,
                f"name: there are {TOKENS_MAX} tokens, which is the maximum: remove some first",
                "name",
            )
        return None

    def _add(self, token: TokenRow) -> None:
        self.rows[token.id] = token
        self.by_digest[token.digest] = token

    def save(self) -> tuple[AccessState, ...]:
        """Return the tokens for a snapshot, in one item; nothing if there has never been one."""
        return (AccessState(tuple(self.rows.values())),) if self.required else ()

    def load(self, tokens: Iterable[TokenRow]) -> None:
        """Fill an empty table from a snapshot."""
        self.required = True
        for token in tokens:
            self._add(token)
