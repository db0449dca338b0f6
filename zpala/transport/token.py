"""Creates and finds the token: one random secret that all machines of a run share.

The CURVE keys of the connections are derived from it, so hosts.txt needs no keys. All nodes listen with one key pair,
and admit one client key pair, with which nodes and ``zpala status`` connect. A pair for each node would protect nothing
more, because every holder of the token could derive it. No message of this module shows a token, or a part of one.
"""

import hmac
import os
import re
import secrets
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Final

from zpala.errors import ConfigError, SecurityError
from zpala.transport.keys import SecretKey, default_folder, key_pair, read_private_text, write_private_file

VARIABLE: Final = "ZPALA_TOKEN"
PREFIX: Final = "zpala_token_"
FILE_NAME: Final = "token"
ADVICE: Final = (
    f"Run 'zpala token --save' once, and copy ~/.config/zpala/{FILE_NAME} to every machine, or set {VARIABLE} there"
)
# This also finds a damaged token, which is still most of a secret.
PATTERN: Final = re.compile(rf"{PREFIX}[0-9a-f]{{16}}")
_SECRET_BYTES: Final = 24
_LENGTH: Final = len(PREFIX) + 2 * _SECRET_BYTES + 8  # The last 8 hex digits are a CRC-32.
_SALT: Final = b"zpala token 1"


@dataclass(frozen=True)
class Token:
    """A valid token. ``source`` is the variable or file that it came from."""

    secret: bytes = field(repr=False)
    source: str

    def derive(self, purpose: str) -> bytes:
        """Returns 32 secret bytes that are independent for each ``purpose``, by HKDF-SHA256 (RFC 5869)."""
        extracted = hmac.digest(_SALT, self.secret, "sha256")
        return hmac.digest(extracted, purpose.encode() + b"\x01", "sha256")

    @cached_property
    def server_key(self) -> SecretKey:
        return key_pair(self.derive("server key"))

    @cached_property
    def client_key(self) -> SecretKey:
        return key_pair(self.derive("client key"))


Credential = SecretKey | Token  # A process proves with one of these that it belongs to the run.


def new_token() -> str:
    return _text_of(secrets.token_bytes(_SECRET_BYTES))


def save_new_token() -> Path:
    """Writes a new token to the default file, and returns its path. Raises ConfigError if that file exists."""
    path = default_folder() / FILE_NAME
    if os.path.lexists(path):
        raise ConfigError(f"{path} exists already. Use that token, or delete the file if no run needs it any more.")
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_private_file(path, f"{new_token()}\n".encode())
    except OSError as error:
        raise ConfigError(
            f"{path}: can't write the token ({error.strerror}). Write another file: zpala token > FILE"
        ) from None
    return path


def find_token(place: Path | None, environ: Mapping[str, str] = os.environ) -> Token | None:
    """Returns the token in the file or folder ``place``, or else in ``ZPALA_TOKEN``, or else in the default file.

    Returns None if the variable is empty, or if there is no default file. Raises SecurityError if the token is invalid,
    or if other users can read its file.
    """
    if place is not None:
        if PATTERN.search(str(place)):
            raise SecurityError(
                "--key takes the name of a file, not the token. Other users can read command lines, so make a new one."
            )
        return _read(place / FILE_NAME if os.path.isdir(place) else place)
    if VARIABLE in environ:
        return parse_token(environ[VARIABLE], VARIABLE) if environ[VARIABLE] else None
    try:
        path = default_folder() / FILE_NAME
    except ConfigError:  # There is no home folder.
        return None
    return _read(path) if os.path.lexists(path) else None


def parse_token(text: str, source: str) -> Token:
    """Returns the token in ``text``, or raises SecurityError that names the variable or file ``source``."""
    text = text.strip()
    if not text.startswith(PREFIX):
        raise SecurityError(
            f"{source}: this is no token, because it doesn't begin with {PREFIX}. Make one with 'zpala token'."
        )
    if len(text) < _LENGTH:
        raise SecurityError(
            f"{source}: the token is truncated: it has {len(text)} of {_LENGTH} characters. Copy all of it."
        )
    digits = text.removeprefix(PREFIX)[: 2 * _SECRET_BYTES]
    if not re.fullmatch("[0-9a-f]+", digits) or text != _text_of(bytes.fromhex(digits)):
        raise SecurityError(f"{source}: the token is damaged: its checksum doesn't match. Copy it again.")
    return Token(bytes.fromhex(digits), source)


def _read(path: Path) -> Token:
    return parse_token(read_private_text(path, "token", "zpala token"), str(path))


def _text_of(secret: bytes) -> str:
    return f"{PREFIX}{secret.hex()}{zlib.crc32(secret):08x}"
