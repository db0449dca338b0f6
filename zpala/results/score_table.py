"""The table of games and variants, as text, CSV, Markdown and LaTeX."""

import csv
import io
import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from rich import box
from rich.table import Table

from zpala.results.atari_scores import SUBSETS, human_normalized
from zpala.results.estimates import CONFIDENCE, RUNS_MIN, TOTAL_RUNS_MIN, Band, standard_error
from zpala.results.output_files import text_cell
from zpala.results.score_summary import HUMAN, IMPROVEMENT, IQM, MEDIAN, MIN_MAX, GameReturns, Summary
from zpala.runs.metrics_log import TINY, decimals_for
from zpala.system.stdio import printable
from zpala.system.tables_and_progress import render_table

CSV_COLUMNS = ("variant", "game", "seed", "statistic", "value", "standard_error", "low", "high", "runs", "note")
RELIABLE_RUNS = 10  # With fewer runs of each game, bootstrap intervals cover the true value less often than they claim.
_UNFINISHED = "includes a run that has not finished"
_EDITED = "includes a run whose code was edited after its training"
_SCALES = {
    HUMAN: "0 % is random play, and 100 % a human tester",
    MIN_MAX: "0 is a game's lowest return in these runs, and 1 its highest",
}
_LATEX_ESCAPES = str.maketrans(
    {character: f"\\{character}" for character in "&%$#_{}"}
    # The braces prevent ligatures, and keep a line break from reading the next row's first character as its option.
    | {character: f"{{{character}}}" for character in "[]*`'"}
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
    | {"<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}"}
)
_LATEX_NUMBERS = str.maketrans({"-": "$-$", "±": r"$\pm$", "%": r"\%", "†": r"$^\dagger$"})

Row = list[str]


class Estimate(NamedTuple):
    """A statistic across games, and its 95 % interval if the runs give one."""

    value: float
    interval: tuple[float, float] | None


def last_estimate(band: Band) -> Estimate:
    value, low, high = (float(values[-1]) for values in band)
    return Estimate(value, None if math.isnan(low) else (low, high))


def mean_and_error(entry: GameReturns) -> tuple[float, float | None]:
    error = float(standard_error(entry.returns[-1]))
    return float(entry.returns[-1].mean()), None if math.isnan(error) else error


@dataclass(frozen=True, slots=True)
class ScoreTable:
    """A table with a column for each variant, a row for each game, and a row for each statistic across games."""

    quantity: str  # the meaning of the returns, such as "evaluation return in 30 episodes"
    games: Sequence[GameReturns]
    summary: Summary
    remarks: Sequence[str] = ()  # lines that follow the table's own notes

    def notes(self) -> list[str]:
        """Returns the lines that explain the table, and the ``remarks``."""
        most_runs = self._most_runs()
        fewest_runs = min(len(entry.seeds) for entry in self.games)
        error = " ± standard error" if most_runs >= RUNS_MIN else ""
        runs = f"mean{error} of {most_runs} runs" if most_runs > 1 else "one run"
        lines = [f"{self.quantity}: {runs}{', or of n runs' if fewest_runs < most_runs else ''}"]
        if self.summary.scale:
            lines.append(f"{self.summary.scale} scores: {_SCALES[self.summary.scale]}")
        names = [name for name in self.summary.bands if name not in SUBSETS]
        intervals = [last_estimate(band).interval for name in names for band in self.summary.bands[name].values()]
        if any(intervals):
            caution = (
                f"; below {RELIABLE_RUNS} runs of each game, it tends to be too narrow"
                if fewest_runs < RELIABLE_RUNS
                else ""
            )
            lines.append(f"[low, high]: {100 * CONFIDENCE:.0f} % stratified bootstrap interval{caution}")
        if not all(intervals):
            lines.append(
                f"no interval: it needs {RUNS_MIN} seeds of each game, {TOTAL_RUNS_MIN} runs of a variant, "
                "and resamples that differ"
            )
        if 1 < most_runs < RUNS_MIN:
            lines.append(f"no standard error: it needs {RUNS_MIN} seeds")
        if any(entry.is_unfinished for entry in self.games):
            lines.append(f"*: {_UNFINISHED}")
        if any(entry.is_edited for entry in self.games):
            lines.append(f"†: {_EDITED}")
        games = {entry.game for entry in self.games}
        for name, weights in SUBSETS.items():
            if len(absent := weights.keys() - games) == 1:
                lines.append(f"{name} also needs {absent.pop()}")
        return [*lines, *self.summary.warnings, *self.remarks]

    def text(self) -> str:
        header, games, statistics = self._rows()
        table = Table(header[0], box=box.HORIZONTALS, show_edge=False, pad_edge=False)
        for heading in header[1:]:
            table.add_column(heading, justify="right")
        for row in games:
            table.add_row(*row)
        table.add_section()
        for row in statistics:
            table.add_row(*row)
        return "\n".join([render_table(table), *self.notes()])

    def markdown(self) -> str:
        header, games, statistics = self._rows()
        rows = [list(map(_markdown_text, header)), [":--", *["--:"] * (len(header) - 1)]]
        rows += [[_markdown_text(name), *(cell.replace("*", r"\*") for cell in cells)] for name, *cells in games]
        rows += [[f"**{_markdown_text(name)}**", *cells] for name, *cells in statistics]
        lines = [f"| {' | '.join(row)} |" for row in rows]
        return "\n".join([*lines, "", *(f"* {_markdown_text(note)}" for note in self.notes()), ""])

    def latex(self) -> str:
        """Returns a ``tabular`` for the package booktabs. The notes are comments, for the user's own caption."""
        header, games, statistics = self._rows()
        lines = [f"% {_one_line(note)}" for note in (r"needs \usepackage{booktabs}", *self.notes())]
        lines += [rf"\begin{{tabular}}{{l{'r' * (len(header) - 1)}}}", r"\toprule"]
        lines.append(" & ".join(map(_latex_text, header)) + r" \\")
        for rows in filter(None, (games, statistics)):
            lines.append(r"\midrule")
            for name, *cells in rows:
                numbers = [cell.translate(_LATEX_NUMBERS) for cell in cells]
                lines.append(" & ".join([_latex_text(name), *numbers]) + r" \\")
        return "\n".join([*lines, r"\bottomrule", r"\end{tabular}", ""])

    def csv(self) -> str:
        """Returns a line for each run, each game's mean, each statistic across games and each note, unrounded."""
        records: list[dict[str, Any]] = []
        for entry in self.games:
            names = {"variant": entry.variant, "game": entry.game}
            for seed, value in zip(entry.seeds, entry.returns[-1].tolist(), strict=True):
                records.append({**names, "seed": seed, "statistic": "return", "value": value})
            mean, error = mean_and_error(entry)
            flaws = {_UNFINISHED: entry.is_unfinished, _EDITED: entry.is_edited}
            names["note"] = "; ".join(text for text, applies in flaws.items() if applies)
            counted = {**names, "runs": len(entry.seeds)}
            records.append({**counted, "statistic": "mean", "value": mean, "standard_error": error})
            if (score := human_normalized(entry.game, mean)) is not None:
                records.append({**counted, "statistic": HUMAN, "value": score})
        for name, by_variant in self.summary.bands.items():
            note = f"over {self.summary.baseline}" if name == IMPROVEMENT else self.summary.scale
            for variant, band in by_variant.items():
                value, interval = last_estimate(band)
                low, high = interval or (None, None)
                numbers = {"value": value, "low": low, "high": high}
                records.append({"variant": variant, "statistic": name, **numbers, "note": note})
        records += [{"statistic": "note", "note": note} for note in self.notes()]
        text = io.StringIO()
        writer = csv.DictWriter(text, CSV_COLUMNS, lineterminator="\n")
        writer.writeheader()
        for record in records:
            writer.writerow({key: text_cell(cell) if isinstance(cell, str) else cell for key, cell in record.items()})
        return text.getvalue()

    def _most_runs(self) -> int:
        return max(len(entry.seeds) for entry in self.games)

    def _rows(self) -> tuple[Row, list[Row], list[Row]]:
        """Returns the header, the games' rows and the statistics' rows. Only headings have the user's text."""
        variants = list(dict.fromkeys(entry.variant for entry in self.games))
        has_human_column = len(variants) == 1 and self.summary.scale == HUMAN
        by_game: dict[str, dict[str, GameReturns]] = {}
        for entry in sorted(self.games, key=lambda entry: entry.game):
            by_game.setdefault(entry.game, {})[entry.variant] = entry
        games = []
        for game, entries in by_game.items():
            first = next(iter(entries.values()))
            cells = {variant: self._game_cell(entry) for variant, entry in entries.items()}
            games.append([first.title, *(cells.get(variant, "no run") for variant in variants)])
            if has_human_column:
                score = human_normalized(game, float(first.returns[-1].mean()))
                games[-1].append("" if score is None else f"{score:.1%}")
        statistics = []
        for name, by_variant in self.summary.bands.items():
            cells = {variant: self._statistic_cell(name, band) for variant, band in by_variant.items()}
            padding = [""] if has_human_column else []
            statistics.append([self._heading(name), *padding, *(cells.get(variant, "") for variant in variants)])
        if has_human_column:
            return ["game", "return", HUMAN], games, statistics
        return ["game", *(variants if len(variants) > 1 else ["return"])], games, statistics

    def _heading(self, statistic: str) -> str:
        if statistic == IMPROVEMENT:
            return f"P(better than {self.summary.baseline})"
        return {MEDIAN: "normalised median", IQM: "normalised IQM"}.get(statistic, statistic)

    def _game_cell(self, entry: GameReturns) -> str:
        mean, error = mean_and_error(entry)
        form = ".2e" if 0 < abs(mean) < TINY else f"z,.{decimals_for(mean)}f"
        text = format(mean, form)
        if error is not None:
            text += f" ± {error:{form}}"
        if len(entry.seeds) < self._most_runs():
            text += f" (n={len(entry.seeds)})"
        if entry.is_unfinished:
            text += "*"
        return f"{text}†" if entry.is_edited else text

    def _statistic_cell(self, statistic: str, band: Band) -> str:
        value, interval = last_estimate(band)
        form = "z.1%" if statistic != IMPROVEMENT and self.summary.scale != MIN_MAX else "z.2f"
        if interval is None:
            return format(value, form)
        return f"{value:{form}} [{interval[0]:{form}}, {interval[1]:{form}}]"


TABLE_FORMATS: Mapping[str, Callable[[ScoreTable], str]] = {
    ".csv": ScoreTable.csv,
    ".md": ScoreTable.markdown,
    ".tex": ScoreTable.latex,
}


def _one_line(text: str) -> str:
    return " ".join(map(printable, text.split()))


def _markdown_text(text: str) -> str:
    return re.sub(r"([\\`*_\[\]<>|&~$#])", r"\\\1", _one_line(text))


def _latex_text(text: str) -> str:
    return re.sub("-(?=-)", "{-}", _one_line(text).translate(_LATEX_ESCAPES))
