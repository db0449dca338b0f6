"""``zpala keys``: creates key pairs and prints public keys for hosts.txt. Never prints secret keys."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

from zpala.errors import ConfigError
from zpala.network.keys import SecretKey, default_folder, new_key, secret_keys


def make(folder: Path | None, name: str | None) -> tuple[str, str]:
    """Creates a key pair. Returns the public key, 64 hex digits, and a paragraph with the file of the secret key and the next step.

    Raises: ConfigError if the file exists already or can't be written.
    """
    key = new_key(folder, name)
    needs_option = (
        ""
        if key.path.parent == default_folder()
        else f" and start it with --key {shlex.quote(str(key.path))}"
    )
    return key.public, (
        f"The secret key is in {key.path} (mode 600) and stays on this machine. The line on stdout is the public key: write it at the end "
        f"of this node's line in every copy of hosts.txt{needs_option}."
    )


def show(place: Path | None, *, as_json: bool) -> str:
    """One line per secret key in ``place``, a file or a folder (None: the default folder): its public key and its file.

    Raises: SecurityError for an invalid file or one that other users can read; ConfigError without any key.
    """
    keys = secret_keys(place)
    if not keys:
        raise ConfigError(
            f"{place or default_folder()}: no secret key here (*.key). Make one with 'zpala keys new'."
        )
    if as_json:
        return json.dumps([{"public": key.public, "path": str(key.path)} for key in keys])
    return "\n".join(_line(key) for key in keys)


def _line(key: SecretKey) -> str:
    return f"{key.public}  {key.path}"
