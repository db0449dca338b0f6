"""Creates, saves and loads key pairs.

A CURVE key pair authenticates a node. The public key, 64 hex digits, is on the node's line of
hosts.txt. The secret key is in a file on the node's machine. In that file it has a prefix that public keys
lack, so that the two can't be confused. Secret keys are never logged or printed.
"""

import os
import re
import socket
import stat
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

import zmq
from zmq.utils import z85

from zpala.errors import ConfigError, SecurityError
from zpala.system.paths import decode_text, user_path

SUFFIX: Final = ".key"
IN_MEMORY: Final = Path("(in memory)")
_FILE_MAX_BYTES: Final = 4096
_TEXT: Final = (
    "# Secret key of a zpala node. Anyone who has it can pretend to be this node: "
    "keep it on this machine, with mode 600.\n"
    "# Put the public key into hosts.txt. To print it: zpala keys show\n"
    "zpala-secret-key {secret}\n"
)
_SECRET: Final = re.compile(r"zpala-secret-key ([0-9a-f]{64})")
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


@dataclass(frozen=True, slots=True)
class SecretKey:
    """The key pair with which a node proves its identity and encrypts its connections."""

    public: str  # 64 lower-case hex digits, as in hosts.txt
    secret: bytes = field(repr=False)  # 32 bytes
    path: Path  # the file of the secret key, or IN_MEMORY


def default_folder() -> Path:
    """Returns the folder of the token and of secret keys: ``$XDG_CONFIG_HOME/zpala`` or ``~/.config/zpala``."""
    configured = os.environ.get("XDG_CONFIG_HOME", "")
    try:
        return user_path(configured if os.path.isabs(configured) else "~/.config") / "zpala"
    except ConfigError as error:
        raise ConfigError(
            "can't find the default folder for secret keys, ~/.config/zpala. "
            f"{error}, or choose a place with --key or --dir."
        ) from None


def key_in_memory() -> SecretKey:
    public, secret = (z85.decode(text) for text in zmq.curve_keypair())
    return SecretKey(public.hex(), secret, IN_MEMORY)


def key_pair(secret: bytes) -> SecretKey:
    """Returns the key pair that has these 32 bytes as its secret key."""
    public = z85.decode(zmq.curve_public(z85.encode(secret)))
    return SecretKey(public.hex(), secret, IN_MEMORY)


def new_key(folder: Path | None = None, name: str | None = None) -> SecretKey:
    """Creates a key pair, and writes the secret key to the new file ``folder/name.key``.

    The defaults are ``default_folder()`` and this machine's name. Raises ConfigError if the name is
    invalid, or the file exists already or can't be written.
    """
    folder = default_folder() if folder is None else folder
    name = socket.gethostname() if name is None else name
    if not _NAME.fullmatch(name):
        raise ConfigError(
            f"{name!r} can't be the name of a key. Choose a --name of 1 to 64 letters, digits, "
            "'.', '_' or '-', starting with a letter or digit."
        )
    path = folder / f"{name}{SUFFIX}"
    key = key_in_memory()
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(
            f"{folder}: can't write the secret key here ({error.strerror}). Choose another --dir."
        ) from None
    try:
        write_private_file(path, _TEXT.format(secret=key.secret.hex()).encode())
    except FileExistsError:
        raise ConfigError(
            f"{path} exists already. Choose another --name, or print its public key: zpala keys show {path}"
        ) from None
    except OSError as error:
        raise ConfigError(f"{path}: can't write the secret key ({error.strerror}). Choose another --dir.") from None
    return replace(key, path=path)


def secret_keys(place: Path | None) -> tuple[SecretKey, ...]:
    """Returns the secret key in the file ``place``, or all keys in the folder ``place``.

    None stands for ``default_folder()``, which may be missing or empty. A key file that is invalid, or that
    others can read, raises SecurityError.
    """
    path = default_folder() if place is None else place
    try:
        names = sorted(os.listdir(path))
    except FileNotFoundError:
        if place is None:
            return ()
    except NotADirectoryError:
        pass
    except OSError as error:
        raise SecurityError(
            f"{path}: can't read this folder ({error.strerror}). Name a key file or folder with --key."
        ) from None
    else:
        return tuple(read_key(path / name) for name in names if name.endswith(SUFFIX))
    return (read_key(path),)


def read_key(path: Path) -> SecretKey:
    """Reads a secret key from a file that only this user can access, or raises SecurityError."""
    text = read_private_text(path, "secret key", "zpala keys new")
    lines = [line for line in text.splitlines() if line.strip() and not line.startswith("#")]
    match = _SECRET.fullmatch(lines[0].strip()) if len(lines) == 1 else None
    if match is None:
        raise SecurityError(f"{path}: not a secret key. Name a file that 'zpala keys new' created.")
    return replace(key_pair(bytes.fromhex(match[1])), path=path)


def read_private_text(path: Path, subject: str, command: str) -> str:
    """Reads a file that only this user can access, or raises SecurityError. Returns "" if it isn't text.

    It checks the owner and the mode of the opened file, so that nobody can replace the file between the check and the
    reading. Messages call the content ``subject``, and recommend ``command`` for creating it.
    """
    try:
        # Without O_NONBLOCK, opening a named pipe would block.
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            _check_owner(path, os.fstat(descriptor), subject, command)
            content = os.read(descriptor, _FILE_MAX_BYTES)
        finally:
            os.close(descriptor)
    except OSError as error:
        raise SecurityError(
            f"{path}: can't read the {subject} ({error.strerror}). "
            f"Create one with '{command}', or name its file with --key."
        ) from None
    try:
        return decode_text(content)
    except UnicodeDecodeError:
        return ""


def _check_owner(path: Path, status: os.stat_result, subject: str, command: str) -> None:
    """Raises SecurityError unless the file is a regular file that only this user can access."""
    if not stat.S_ISREG(status.st_mode):
        raise SecurityError(f"{path}: not a regular file. Name a file that '{command}' created.")
    mode = stat.S_IMODE(status.st_mode)
    # Kubernetes mounts a Secret for a non-root user as a file of root that its group can read.
    if status.st_uid == 0 and os.geteuid() != 0 and mode & 0o077 == 0o040:
        return
    if status.st_uid != os.geteuid():
        raise SecurityError(
            f"{path}: this {subject} belongs to another user (user id {status.st_uid}, this "
            f"process runs as {os.geteuid()}), who can read it. "
            f"Create your own with '{command}', or change the owner with chown."
        )
    if mode & 0o077:
        raise SecurityError(
            f"{path}: other users can access this {subject} (mode {mode:04o}). If nobody has read "
            f"it, run chmod 600 {path}. Otherwise create a new one with '{command}'."
        )


def write_private_file(path: Path, content: bytes) -> None:
    """Writes a new file of mode 0600 and flushes it to the disk. Leaves no partial file."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        with open(descriptor, "wb") as file:
            os.fchmod(descriptor, 0o600)  # regardless of the umask
            file.write(content)
            file.flush()
            os.fsync(descriptor)
    except BaseException:
        path.unlink(missing_ok=True)
        raise
