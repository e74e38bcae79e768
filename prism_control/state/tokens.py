"""Tokens: their rows, the commands that change them, and the functions that apply the commands.

The replicated state has no secret of a token, only its digest. See `state.commands` before you
change a command, and `state.model` before you change a row.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from prism_control.state.results import Applied, RefusalKind, Refused

#: Follows the person's name in the name of a token that a login has created. No other token name
#: contains it.
LOGIN_MARK: Final = "#"
#: Comes before the name of a control node in the name of the token that it has made for its
#: machine.
MACHINE_PREFIX: Final = "root@"

#: Maximum number of tokens. All tokens together must fit into one frame of a snapshot.
TOKENS_MAX: Final = 5000
#: Maximum tokens that the administrators of a project can create.
PROJECT_TOKENS_MAX: Final = 500
#: The highest role, which the first token must have; same number as prism.access.v1.Role.
OPERATOR: Final = 4


class TokenRow(Struct, frozen=True, array_like=True, gc=False, cache_hash=True):
    """A token.

    Attributes:
        id: Unique; chosen by the API.
        name: Unique: NAME, or PROJECT/NAME outside the default project. A token that a login has
            created is called PERSON#NUMBER.
        role: The number of prism.access.v1.Role.
        project: The project for which the token is valid; empty means the default project. A token
            with the role of an operator is valid for all projects.
        digest: SHA-256 of the secret.
        create_ms: When the current secret was created.
        expire_ms: When the token expires; 0 means never.
        project_id: Id of the project. A later project of the same name has another one.
    """

    id: str
    name: str
    role: int
    project: str
    digest: bytes
    create_ms: int = 0
    expire_ms: int = 0
    project_id: str = ""

    @property
    def is_login(self) -> bool:
        """Whether the token was created by a login at the identity provider."""
        return LOGIN_MARK in self.name

    @property
    def holder(self) -> str:
        """Who uses the token: its name, or the person who has logged in."""
        return self.name.rpartition("/")[2].partition(LOGIN_MARK)[0]

    def __repr__(self) -> str:
        """Return a text without the digest, so that the digest is never logged."""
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
    """Revokes a token of this or another region. Result: Applied."""

    token_id: str


class AccessState(Struct, frozen=True, array_like=True):
    """All tokens, as a snapshot contains them."""

    tokens: tuple[TokenRow, ...]
    revoked: tuple[tuple[str, str], ...] = ()


class TokenTable:
    """The tokens by id and by digest. From the first token on, each call needs a token.

    This also holds after all tokens were removed. Otherwise, removing the last token would open the
    cluster to everybody.
    """

    def __init__(self) -> None:
        #: Whether there has ever been a token, also in another region. Part of a snapshot.
        self.required = False
        #: By id, in the order of creation.
        self.rows: dict[str, TokenRow] = {}
        #: Tokens of other regions that were revoked, and that their own region may not have removed
        #: yet. Maps the id of each token to the id of its cluster. Part of a snapshot.
        self.revoked: dict[str, str] = {}

        # Derived.
        #: The copies of the tokens of other regions, by the key of `set_others`.
        self._others: dict[str, tuple[TokenRow, ...]] = {}
        #: The same tokens by id, with this key.
        self._others_by_id: dict[str, tuple[TokenRow, str]] = {}
        #: The keys whose tokens are refused for now.
        self._suspended: set[str] = set()
        #: The ids of the projects, by their names.
        self._project_ids: dict[str, str] = {"": ""}
        #: All tokens by digest, including copies that are not valid here. Check with `with_digest`.
        self.by_digest: dict[bytes, TokenRow] = {}

    def find(self, token_id: str) -> TokenRow | None:
        """Return a token by its id if it is valid here, or has only expired."""
        row = self.rows.get(token_id)
        if row is not None:
            return row
        row, key = self._others_by_id.get(token_id, (None, ""))
        if row is None or token_id in self.revoked or key in self._suspended:
            return None
        # Its region may not know yet that its project was deleted.
        return row if self._project_ids.get(row.project) == row.project_id else None

    def with_digest(self, digest: bytes) -> TokenRow | None:
        """Return the same as `find`, by the digest of the secret."""
        row = self.by_digest.get(digest)
        return row if row is not None and self.find(row.id) is row else None

    def of_region(self, cluster_id: str) -> list[TokenRow]:
        """Return the tokens of another region that are valid here, or will be when it is back."""
        return [
            row
            for row in self._others.get(cluster_id, ())
            if row.id not in self.revoked and self._project_ids.get(row.project) == row.project_id
        ]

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
        """Remove a token of this region, or refuse one of another region from now on."""
        row = self.rows.pop(command.token_id, None)
        if row is not None:
            del self.by_digest[row.digest]
        elif command.token_id in self._others_by_id:
            self.revoked[command.token_id] = self._others_by_id[command.token_id][1]
        return Applied()

    def set_others(
        self, key: str, tokens: tuple[TokenRow, ...], *, is_suspended: bool = False
    ) -> None:
        """Replace some tokens that belong to another region."""
        if is_suspended:
            self._suspended.add(key)
        else:
            self._suspended.discard(key)
        for row in self._others.pop(key, ()):
            if self._others_by_id.get(row.id) == (row, key):
                del self._others_by_id[row.id]
            if self.by_digest.get(row.digest) is row:
                del self.by_digest[row.digest]
        for row in tokens:
            self._others_by_id.setdefault(row.id, (row, key))
            self.by_digest.setdefault(row.digest, row)
        if tokens:
            self._others[key] = tokens

    def forget_revoked(self, cluster_id: str) -> None:
        """Forget the revoked tokens that their region has removed, after it has sent its tokens."""
        self.revoked = {
            key: home
            for key, home in self.revoked.items()
            if home != cluster_id or key in self._others_by_id
        }

    def add_project(self, name: str, project_id: str) -> None:
        """Accept the tokens of a project."""
        self._project_ids[name] = project_id

    def remove_project(self, name: str) -> None:
        """Remove the tokens of a project, and refuse its tokens that other regions have created."""
        del self._project_ids[name]
        for row in list(self.rows.values()):
            if row.project == name and row.role < OPERATOR:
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
                RefusalKind.ALREADY_EXISTS,
                f"name: there is already a token {token.name}",
                "name",
                resource="token",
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
        state = AccessState(tuple(self.rows.values()), tuple(self.revoked.items()))
        return (state,) if self.required else ()

    def load(self, state: AccessState) -> None:
        """Fill an empty table from a snapshot."""
        self.required = True
        self.revoked = dict(state.revoked)
        for token in state.tokens:
            self._add(token)
