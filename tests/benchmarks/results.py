"""Reads and writes the data files of the benchmarks, which have one JSON object per line."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Mapping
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


def source_commit() -> str:
    """Returns the checkout's commit, with "-dirty" if it has uncommitted changes. Returns "" without git."""
    try:
        command = ["git", "describe", "--always", "--dirty"]
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return ""
