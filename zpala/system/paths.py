"""Paths and text files as users write them: with ``~``, byte order marks and any line ending. Also flushes files to the disk."""

from __future__ import annotations

import codecs
import errno
import os
from pathlib import Path

from zpala.errors import ConfigError


def user_path(text: str | os.PathLike[str]) -> Path:
    """``text`` as a path. Replaces a ``~`` at its beginning by the home directory, as in ``--run-dir=~/x`` and in run files.

    Raises:
        ConfigError: there is no home directory.
    """
    expanded = Path(os.path.expanduser(text))
    if expanded.parts[:1] == ("~",):
        raise ConfigError(
            f"{os.fspath(text)}: ~ needs the variable HOME, which is not set. Set it, or write the full path"
        )
    return expanded


def state_folder() -> Path:
    """The folder of zpala's notes for this user, ``$XDG_STATE_HOME/zpala``. Raises OSError if there is no home folder."""
    for state in (os.environ.get("XDG_STATE_HOME", ""), os.path.expanduser("~/.local/state")):
        if os.path.isabs(state):
            return Path(state, "zpala")
    raise FileNotFoundError("there is no home folder")


def decode_text(content: bytes) -> str:
    """The text of a file in UTF-8, or in UTF-16 with a byte order mark. Removes the mark, and converts line endings to newlines.

    Raises:
        UnicodeDecodeError: the file has another encoding.
    """
    text = content.decode(
        "utf-16" if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    )
    if "\0" in text:
        at = content.index(0)
        raise UnicodeDecodeError("utf-8", content, at, at + 1, "a zero byte")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def flush_to_disk(path: Path) -> None:
    """Waits until the file or folder ``path`` is on the disk. Does nothing on a file system that doesn't offer this.

    Raises:
        OSError: the data can't be written.
    """
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP):
            raise
    finally:
        os.close(descriptor)
