"""Reads and writes the data files of the benchmarks, which have one JSON object per line, and their tables."""

import json
import re
import statistics
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "examples/docs/results"

Result = dict[str, Any]


def read_results(file: Path) -> list[Result]:
    if not file.exists():
        return []
    return [json.loads(line) for line in file.read_text(encoding="utf-8").splitlines()]


def append_result(file: Path, result: Mapping[str, object]) -> None:
    with file.open("a", encoding="utf-8") as stream:
        print(json.dumps(result), file=stream)


def select(results: Iterable[Result], **fields: object) -> list[Result]:
    return [result for result in results if fields.items() <= result.items()]


def number(value: float) -> str:
    return f"{value:,.0f}" if 100 <= abs(value) < 1e6 else f"{value:.3g}"


def median_and_range(values: Sequence[float]) -> str:
    if len(values) < 2:
        return "".join(map(number, values))
    return f"{number(statistics.median(values))} ({number(min(values))} to {number(max(values))})"


def commits(results: Iterable[Result]) -> str:
    """Returns the commits on which ``results`` were measured, for a cell of a table."""
    return ", ".join(dict.fromkeys(result["commit"] for result in results))


def markdown_table(headings: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [f"| {' | '.join(map(str, cells))} |" for cells in (headings, *rows)]
    lines.insert(1, "|---" * len(headings) + "|")
    return "\n".join(lines)


def write_table(page: Path, name: str, table: str) -> None:
    """Replaces the table below the comment ``<!-- name -->``. Raises ValueError if the page has none."""
    comment = f"<!-- {name} -->\n\n"
    text, count = re.subn(rf"{comment}(\|.*\n)+", f"{comment}{table}\n", page.read_text(encoding="utf-8"))
    if not count:
        raise ValueError(f"{page} has no table below <!-- {name} -->")
    page.write_text(text, encoding="utf-8")


def source_commit(checkout: Path = ROOT) -> str:
    """Returns the checkout's commit, with "-dirty" if it has uncommitted changes. Returns "" without git."""
    try:
        command = ["git", "describe", "--always", "--dirty"]
        return subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=True).stdout.strip()
    except OSError, subprocess.CalledProcessError:
        return ""
