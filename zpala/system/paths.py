"""Reads paths and text files as users write them, computes checksums of files, and flushes files to disk.

Paths may begin with ``~``. Text files may have a byte order mark and any line ending.
"""

import codecs
import errno
import hashlib
import os
from pathlib import Path

import xxhash

from zpala.errors import ConfigError


def user_path(text: str | os.PathLike[str]) -> Path:
    """Expands a leading ``~``, which the shell leaves in ``--run-dir=~/x`` and in files."""
    expanded = Path(os.path.expanduser(text))
    if expanded.parts[:1] == ("~",):
        raise ConfigError(
            f"{os.fspath(text)}: ~ needs the variable HOME, which is not set. Set it, or write the full path"
        )
    return expanded


def state_folder() -> Path:
    """Returns ``$XDG_STATE_HOME/zpala``. Raises OSError if there is no home directory."""
    for state in (os.environ.get("XDG_STATE_HOME", ""), os.path.expanduser("~/.local/state")):
        if os.path.isabs(state):
            return Path(state, "zpala")
    raise FileNotFoundError("there is no home folder")


def decode_text(content: bytes) -> str:
    """Decodes UTF-8, or UTF-16 with a byte order mark. Raises UnicodeDecodeError otherwise."""
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = content.decode("utf-16" if is_utf16 else "utf-8-sig")
    if "\0" in text:
        position = content.index(0)
        raise UnicodeDecodeError("utf-8", content, position, position + 1, "a zero byte")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def file_digest(file: Path) -> str:
    """Returns the xxh3-128 checksum of a file's content, in hex digits. Raises OSError."""
    with file.open("rb") as stream:
        return hashlib.file_digest(stream, xxhash.xxh3_128).hexdigest()


def flush_to_disk(path: Path) -> None:
    """Calls ``fsync`` on the file or folder ``path``. Does nothing if its file system doesn't support that."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP):
            raise
    finally:
        os.close(descriptor)
