"""Writes the output file of ``zpala eval``, ``plot``, ``video`` or ``export``."""

import re
import secrets
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from zpala.errors import RunDirectoryError

# A spreadsheet evaluates a cell that begins like this, unless an apostrophe precedes it.
_FORMULA = re.compile(r"['\s]*[=+@-]")


@contextmanager
def writing(out: Path) -> Iterator[Path]:
    """Yields a temporary path with the suffix of ``out``, and renames the file to ``out`` if the block succeeds.

    If the system has no writable temporary folder, ``tempfile`` uses the folder of ``out`` from now on,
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


def points_file(plot: Path, first_columns: Sequence[str]) -> Path:
    """Returns the path of the CSV file beside ``plot``, whose header begins with ``first_columns``.

    The user has not named that file. So an existing file with another header raises RunDirectoryError instead of being
    overwritten.
    """
    points = plot.with_suffix(".csv")
    header = ",".join(first_columns).encode()
    with suppress(OSError), points.open("rb") as file:
        if file.read(len(header)) != header:
            raise RunDirectoryError(
                f"{points} has other data, and the points of {plot.name} would replace it. Choose another --out."
            )
    return points


def text_cell(text: str) -> str:
    """Returns ``text`` as a cell of a CSV file that a spreadsheet doesn't take for a formula."""
    return f"'{text}" if _FORMULA.match(text) else text


def text_of(cell: str) -> str:
    """Undoes ``text_cell``."""
    return cell.removeprefix("'") if _FORMULA.match(cell) else cell
