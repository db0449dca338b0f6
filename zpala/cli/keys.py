"""``zpala token`` creates a token. ``zpala keys`` creates key pairs and prints public keys, but never secret keys."""

import json
import os
import shlex
import stat
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from zpala.cli.parameters import Json, path_argument, path_option
from zpala.errors import ConfigError
from zpala.system.stdio import own_stdout, print_error, print_result


def token(
    save: Annotated[
        bool, typer.Option("--save", help="Write it to ~/.config/zpala/token instead of printing it.")
    ] = False,
) -> None:
    """Print a new token, the secret that all machines share.

    Commands read it from the file of --key, or else from the variable ZPALA_TOKEN, or else from ~/.config/zpala/token.
    """
    from zpala.transport.token import new_token, save_new_token

    if save:
        print_error(f"The token is in {save_new_token()}. Copy this file to the same place on every machine.")
        return
    with suppress(OSError, ValueError):  # After "zpala token > FILE", only the owner may read the file.
        descriptor = own_stdout().fileno()
        if stat.S_ISREG(os.fstat(descriptor).st_mode):
            os.fchmod(descriptor, 0o600)
    print_result(new_token())


def new(
    folder: Annotated[
        Path | None, path_option("--dir", metavar="DIR", help="Folder for the secret key (default ~/.config/zpala).")
    ] = None,
    name: Annotated[
        str | None,
        typer.Option("--name", metavar="NAME", help="Name of the key file, NAME.key (default: this machine's name)."),
    ] = None,
) -> None:
    """Create a key pair.

    The secret key goes into a private file, and the public key is printed for hosts.txt.
    """
    from zpala.transport.keys import default_folder, new_key

    key = new_key(folder, name)
    key_advice = ""
    if key.path.parent != default_folder():
        key_advice = f" and start it with --key {shlex.quote(str(key.path))}"
    print_result(key.public)
    print_error(
        f"The secret key is in {key.path} (mode 600) and stays on this machine. The line on "
        "stdout is the public key: write it at the end of this node's line in every copy of "
        f"hosts.txt{key_advice}."
    )


def show(
    location: Annotated[
        Path | None, path_argument(metavar="FILE", help="Secret key file or folder (default ~/.config/zpala).")
    ] = None,
    as_json: Json = False,
) -> None:
    """Print the public keys that belong to your secret keys."""
    from zpala.transport.keys import default_folder, secret_keys

    keys = secret_keys(location)
    if not keys:
        raise ConfigError(
            f"{location or default_folder()}: no secret key here (*.key). Make one with 'zpala keys new'."
        )
    if as_json:
        print_result(json.dumps([{"public": key.public, "path": str(key.path)} for key in keys]))
    else:
        print_result("\n".join(f"{key.public}  {key.path}" for key in keys))
