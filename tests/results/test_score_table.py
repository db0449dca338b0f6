"""The normalisation of returns across games, and the table in its four formats."""

import csv

import numpy as np
import pytest
from markdown_it import MarkdownIt

from zpala.results.score_summary import HUMAN, IMPROVEMENT, IQM, MEDIAN, MIN_MAX, GameReturns, summarise
from zpala.results.score_table import ScoreTable


def table_of(returns):
    games = [
        GameReturns(variant, game, "", np.array([values], float), range(len(values)))
        for variant, by_game in returns.items()
        for game, values in by_game.items()
    ]
    return ScoreTable("return", games, summarise(games, 200))


def values(table, statistic):
    return {variant: pytest.approx(band.value[-1]) for variant, band in table.summary.bands[statistic].items()}


def test_atari_games_have_the_scale_of_the_human_and_others_are_named():
    """These are the returns of random play, of the human, and twice as far from random play."""
    table = table_of({"a": {"qbert": [163.9], "pong": [14.6], "phoenix": [13723.8], "tetris": [5]}})
    assert (table.summary.scale, values(table, MEDIAN)) == (HUMAN, {"a": 1})
    assert "cover only qbert, pong, phoenix" in table.text()


def test_other_tasks_have_the_scale_of_their_runs_if_there_are_variants():
    first = {"x": [0, 20], "y": [-9, -9], "solved": [7, 7]}
    table = table_of({"a": first, "b": {"x": [60, 100], "y": [-5, -1], "solved": [7, 7]}})
    assert (table.summary.scale, values(table, MEDIAN)) == (MIN_MAX, {"a": 0.1, "b": 0.75})
    assert values(table, IMPROVEMENT) == {"b": (1 + 1 + 0.5) / 3}
    assert not table_of({"a": first}).summary.bands


def test_a_variant_gains_nothing_by_lacking_a_hard_game():
    easy = {"pong": [14.6], "boxing": [12.1]}
    table = table_of({"a": {**easy, "qbert": [0]}, "b": easy})
    assert values(table, IQM) == {"a": 1, "b": 1}
    assert "of a cover only pong, boxing" in table.text()
    assert "a has no median" in table_of({"a": easy, "b": {"pong": [14.6]}}).text()


def test_errors_and_intervals_need_three_seeds():
    three = table_of({"a": {"pong": [10, 20, 60], "boxing": [1, 2, 3]}})
    assert "30.0 ± 15.3" in three.text()
    assert "[" in three.markdown().partition("IQM")[2].partition("\n")[0]
    two = table_of({"a": {"pong": [10, 20, 60], "boxing": [1, 2]}})
    assert "1.50 (n=2)" in two.text()
    assert "[" not in two.text()
    assert "no interval" in two.text()


NAMES = ["=1+1", "a|b <i>*c*</i> [d](e) &amp; `f`\n# g", r"[50%_x] \input{y} $^~--#&"]


@pytest.fixture
def named():
    return table_of({name: {game: [index, 1, 5] for game in NAMES} for index, name in enumerate(NAMES)})


def test_csv_has_every_run_and_no_formulas(named):
    rows = list(csv.DictReader(named.csv().splitlines(keepends=True)))
    assert {row["variant"] for row in rows} == {"'=1+1", *NAMES[1:], ""}
    assert [row["value"] for row in rows if row["statistic"] == "return"][:3] == ["0.0", "1.0", "5.0"]
    mean = next(row for row in rows if row["statistic"] == "mean")
    assert (float(mean["value"]), float(mean["standard_error"])) == pytest.approx((2, (7 / 3) ** 0.5))


def test_markdown_shows_names_as_text(named):
    tokens = MarkdownIt().enable("table").parse(named.markdown())
    headings = [tokens[index + 1].children for index, token in enumerate(tokens) if token.type == "th_open"]
    assert [[(part.type, part.content) for part in parts] for parts in headings] == [
        [("text", name.replace("\n", " "))] for name in ("game", *NAMES)
    ]


def test_latex_shows_names_as_text(named):
    escaped = r"{[}50\%\_x{]} \textbackslash{}input\{y\} \$\textasciicircum{}\textasciitilde{}{-}-\#\&"
    rows = [line for line in named.latex().splitlines() if not line.startswith(("%", "\\"))]
    assert rows[0].endswith(rf" & {escaped} \\")
    assert [row.count(" & ") for row in rows] == [3] * 7
