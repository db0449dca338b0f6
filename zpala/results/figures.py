"""Creates and saves the figures of ``zpala plot`` and ``zpala eval``. The same input always gives the same bytes.

matplotlib comes with the extra ``plot``, and is imported only to draw.
"""

from __future__ import annotations

import importlib.util
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from zpala.errors import ConfigError
from zpala.results.output_files import writing

if TYPE_CHECKING:
    from matplotlib.figure import Figure

# Okabe and Ito's colours, which colour-blind people can distinguish.
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
GREY = "#777777"
DOTS_PER_INCH = 110
# The suffixes of image files, each with the metadata to leave out because it would vary.
FIGURE_FORMATS: Mapping[str, Mapping[str, None]] = {
    ".png": {"Software": None},
    ".svg": {"Date": None},
    ".pdf": {"CreationDate": None},
}
_TRUETYPE = 42  # Publishers refuse PDF files with matplotlib's default, Type 3 fonts.

_drawing = threading.Lock()  # matplotlib's settings belong to the whole process


def check_picture(out: Path) -> None:
    if out.suffix.lower() not in FIGURE_FORMATS:
        raise ConfigError(f"--out {out}: plots are PNG, SVG or PDF files. Give a name that ends in .png, .svg or .pdf.")
    if importlib.util.find_spec("matplotlib") is None:
        raise ConfigError(f"--out {out}: a figure needs matplotlib. Install it: pip install 'zpala[plot]'.")


@contextmanager
def drawing(out: Path, width: float, height: float, dots_per_inch: int = DOTS_PER_INCH) -> Iterator[Figure]:
    """Yields an empty figure of this size in inches, and then saves it as ``out``."""
    with writing(out) as path, _style():
        from matplotlib.figure import Figure

        figure = Figure(figsize=(width, height), dpi=dots_per_inch, layout="constrained")
        yield figure
        figure.savefig(path, metadata=dict(FIGURE_FORMATS[path.suffix.lower()]))


@contextmanager
def _style() -> Iterator[None]:
    from matplotlib import rc_context, rcParamsDefault

    # The user's choice of fonts stays, because the default font has no Chinese characters.
    kept = ("backend", "toolbar", "font.family", "font.sans-serif")
    style = {key: value for key, value in rcParamsDefault.items() if not key.startswith(kept)}
    with _drawing, rc_context({**style, "svg.hashsalt": "zpala", "text.parse_math": False, "pdf.fonttype": _TRUETYPE}):
        yield
