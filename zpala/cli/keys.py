"""``zpala keys``: creates key pairs and prints public keys, but never secret keys."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

from zpala.errors import ConfigError
from zpala.network.keys import default_folder, new_key, secret_keys


def create_key_pair(folder: Path | None, name: str | None) -> tuple[str, str]:
    """Creates a key pair for a node's connections, and saves the secret key as folder/name.key.

    The defaults are ~/.config/zpala and this machine's name.

    Returns:
        The public key as 64 hex digits, and a paragraph that tells the user where the secret key is
        and what to do next.

    Raises:
        ConfigError: The name is invalid, or the file exists already or can't be written.
    """
    key = new_key(folder, name)
    key_advice = ""
    if key.path.parent != default_folder():
        key_advice = f" and start it with --key {shlex.quote(str(key.path))}"
    return key.public, (
        f"The secret key is in {key.path} (mode 600) and stays on this machine. The line on "
        "stdout is the public key: write it at the end of this node's line in every copy of "
        f"hosts.txt{key_advice}."
    )


def list_public_keys(location: Path | None, *, as_json: bool) -> str:
    """Returns one line for each secret key, with its public key and its path.

    Args:
        location: A key file or a folder of them. None means the default folder.
        as_json: Whether to return a JSON list instead of lines.

    Raises:
        SecurityError: A key file is invalid, or other users can read it.
        ConfigError: There is no key.
    """
    keys = secret_keys(location)
    if not keys:
        raise ConfigError(
            f"{location or default_folder()}: no secret key here (*.key). Make one with 'zpala "
            "keys new'."
        )
    if as_json:
        return json.dumps([{"public": key.public, "path": str(key.path)} for key in keys])
    return "\n".join(f"{key.public}  {key.path}" for key in keys)
