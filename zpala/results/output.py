"""Writes the output file of ``zpala plot``, ``video`` or ``export``."""

from __future__ import annotations

import secrets
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from zpala.errors import RunDirectoryError


@contextmanager
def writing(out: Path) -> Iterator[Path]:
    """Yields a hidden path with the suffix of ``out``, and renames it if the block succeeds.

    If the system has no writable temporary folder, ``tempfile`` uses that of ``out`` from now on,
    because matplotlib and PyTorch's exporter need one.
    """
    partial = out.with_name(f".{secrets.token_hex(4)}-{out.name}")
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        try:
            tempfile.gettempdir()
        except FileNotFoundError:
            tempfile.tempdir = str(out.parent.resolve())
        yield partial
        partial.replace(out)
    except OSError as error:
        reason = error.strerror or str(error).partition("\n")[0]
        raise RunDirectoryError(f"{out}: can't be written ({reason}). Choose another --out.") from None
    finally:
        with suppress(OSError):
            partial.unlink()
