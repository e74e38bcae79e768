"""Hides secrets in the data that a host returns (no I/O)."""

from collections.abc import Iterable
from typing import Final

_PRINTABLE: Final = bytes(range(0x20, 0x7F))


class Redaction:
    """Replaces texts with asterisks, even if they span several parts of the stream.

    The length does not change. The end of each part is held back, because it may be the beginning
    of a secret. The amount depends only on the length of the secrets. If it depended on their
    content, a program could guess them character by character, through a host that echoes its
    guesses.

    Args:
        texts: The texts to hide, none of them empty.
    """

    def __init__(self, texts: Iterable[bytes]) -> None:
        unique = sorted(set(texts), key=len)
        self._held_max = len(unique[-1]) - 1 if unique else 0
        #: The texts to redact. A text that contains a shorter one is omitted, because redacting the
        #: shorter text already breaks it.
        self._texts = [
            text for i, text in enumerate(unique) if not any(each in text for each in unique[:i])
        ]
        self._held = b""

    @property
    def has_texts(self) -> bool:
        """Whether there is anything to hide."""
        return bool(self._texts)

    @property
    def has_buffered_data(self) -> bool:
        """Whether a part of the stream is held back."""
        return bool(self._held)

    def hide(self, data: bytes) -> bytes:
        """Return a complete text without the secrets."""
        for text in self._texts:
            data = data.replace(text, b"*" * len(text))
        return data

    def feed(self, data: bytes) -> bytes:
        """Add the next part of the stream, and return the data that is safe to forward."""
        data = self.hide(self._held + data)
        end = max(0, len(data) - self._held_max)
        self._held = data[end:]
        return data[:end]

    def release(self) -> bytes:
        """Return the held-back data that no secret can continue. Call this when the stream pauses.

        Secrets are printable ASCII, so that is all up to the last other byte, such as a newline.
        """
        end = len(self._held.rstrip(_PRINTABLE))
        released = self._held[:end]
        self._held = self._held[end:]
        return released

    def flush(self) -> bytes:
        """Return the data that is held back. Call this when the stream ends."""
        rest = self._held
        self._held = b""
        return rest
