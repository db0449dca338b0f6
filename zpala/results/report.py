"""``zpala eval`` for a study, or for several runs: evaluates each run, and compares the variants across the games."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np

from zpala.environments.adapters.episode_metrics import metric_means
from zpala.environments.stepping.preflight import is_shipped
from zpala.errors import ConfigError
from zpala.results.atari_scores import human_normalized
from zpala.results.controller_comparison import compare
from zpala.results.curve_figure import SummaryRow, draw_curves, panels_of
from zpala.results.curves import read_run
from zpala.results.evaluate import CONTROLLER, Evaluation, Score
from zpala.results.figures import FIGURE_FORMATS, check_picture
from zpala.results.output_files import writing
from zpala.results.parallel_evaluation import play_side_by_side, process_count
from zpala.results.report_runs import ReportRun, by_run, load_runs
from zpala.results.run_selection import name_runs, select_runs
from zpala.results.score_summary import GameReturns, summarise
from zpala.results.score_table import TABLE_FORMATS, Estimate, ScoreTable, last_estimate, mean_and_error
from zpala.results.stored_evaluations import EvaluationJob, Request
from zpala.system.tables_and_progress import progress

RESAMPLES = 20_000

Groups = Mapping[tuple[str, str], Sequence[ReportRun]]  # the seeds of each variant and game


@dataclass(frozen=True, slots=True)
class Report:
    """The result of ``zpala.evaluate`` for a study, or for several runs.

    Runs that you list yourself are grouped into variants by their settings. The first variant is the baseline.

    Attributes:
        evaluations: An ``Evaluation`` for each variant and game. It has one score per seed. With several seeds, a last
            score has the statistics over their mean returns.
        returns: The mean return of each run, by variant and game, in the order of the seeds.
        summary: The statistics across games, by variant and name: "median" and "interquartile mean" of the normalised
            scores, "Atari-3", "Atari-5", and "probability of improvement" over the baseline. Each has a ``value``, and
            a 95 % ``interval`` that is None with too few seeds. A statistic that the runs don't allow is absent.
        notes: Lines that give the method, and name the runs that are left out or have not finished.

    Example:
        ```python
        report = zpala.evaluate("runs/study", out=["table.tex", "figure.pdf"])
        print(report.table())
        value, interval = report.summary["baseline"]["interquartile mean"]
        ```
    """

    evaluations: Mapping[str, Mapping[str, Evaluation]]
    returns: Mapping[str, Mapping[str, list[float]]]
    summary: Mapping[str, Mapping[str, Estimate]]
    notes: tuple[str, ...]
    _table: ScoreTable = field(repr=False, compare=False)

    @property
    def scores(self) -> tuple[Score, ...]:
        """The scores of all ``evaluations``, one after the other."""
        return tuple(score for _, evaluation in self._entries() for score in evaluation.scores)

    def table(self) -> str:
        """Returns a text table with a row for each game and a column for each variant, followed by the notes."""
        (_, first), *others = self._entries()
        if others:
            return self._table.text()
        seeds = replace(first, missing=(), warning="", comparison=None, protocol="")  # The notes have these.
        return f"{seeds.table()}\n\n{self._table.text()}"

    def __repr__(self) -> str:
        """Returns the table, so that a notebook shows it."""
        return self.table()

    def json(self) -> str:
        """Returns all results as a JSON string, as ``zpala eval --json`` prints it."""
        games: list[dict[str, Any]] = []
        scores = []
        for entry, evaluation in self._entries():
            names = {"variant": entry.variant, "game": entry.game}
            mean, error = mean_and_error(entry)
            result = {
                "seeds": entry.seeds,
                "returns": entry.returns[-1].tolist(),
                "mean": mean,
                "standard_error": error,
            }
            conditions = {"protocol": evaluation.protocol, "greedy": evaluation.greedy}
            comparison = evaluation.comparison and asdict(evaluation.comparison)
            human = human_normalized(entry.game, mean)
            games.append({**names, **result, "human_normalized": human, **conditions, "comparison": comparison})
            scores += [{**names, **asdict(score)} for score in evaluation.scores]
        summary = {
            variant: {name: estimate._asdict() for name, estimate in estimates.items()}
            for variant, estimates in self.summary.items()
        }
        scale = self._table.summary.scale
        document = {"games": games, "scale": scale, "summary": summary, "notes": self.notes, "scores": scores}
        return json.dumps(document, indent=2)

    def _entries(self) -> list[tuple[GameReturns, Evaluation]]:
        return [(entry, self.evaluations[entry.variant][entry.game]) for entry in self._table.games]


def evaluate_paths(
    paths: Sequence[Path], request: Request, *, out: Sequence[Path] = (), unfinished: bool = False, fresh: bool = False
) -> Evaluation | Report:
    """Evaluates studies or runs, and writes the tables and figures ``out``. The options are those of ``zpala eval``.

    A single run gives a plain ``Evaluation``, unless there is a file to write.
    """
    for file in out:
        _check_output(file)
    selected, left_out = select_runs(paths, unfinished=unfinished)
    if not out and not selected[0].in_study and len(by_run(selected)) == 1:
        return request.evaluate([run.path for run in selected])
    if request.options.all_nodes:
        raise ConfigError("--all-nodes compares the nodes of one run. Name only one run, without --out.")
    with progress("reading the runs"):
        groups, warnings = load_runs(selected, request)
    warnings = [*left_out, *warnings]
    results = _play(groups, request, fresh=fresh)
    evaluations: dict[str, dict[str, Evaluation]] = {}
    games = []
    for (variant, game), runs in groups.items():
        by_seed = {run.seed: results[run.name] for run in runs}
        evaluations.setdefault(variant, {})[game] = _pool_seeds(by_seed, game)
        means = np.array([[_agent_score(evaluation).mean for evaluation in by_seed.values()]])
        is_unfinished = any(run.state for run in runs)
        games.append(GameReturns(variant, game, runs[0].experiment.protocol, means, list(by_seed), is_unfinished))
    summary = summarise(games, RESAMPLES)
    remarks = [*_describe_conditions(evaluations), *warnings, *_describe_results(groups, results, evaluations)]
    episodes = request.options.episodes
    table = ScoreTable(
        f"evaluation return in {episodes} episode{'' if episodes == 1 else 's'}", games, summary, remarks
    )
    for file in sorted(out, key=lambda file: file.suffix.lower() in FIGURE_FORMATS):  # Only a figure needs metrics.
        _write(file, table, groups, [*warnings, *summary.warnings])
    returns: dict[str, dict[str, list[float]]] = {variant: {} for variant in evaluations}
    for entry in games:
        returns[entry.variant][entry.game] = entry.returns[-1].tolist()
    estimates = {
        variant: {name: last_estimate(bands[variant]) for name, bands in summary.bands.items() if variant in bands}
        for variant in evaluations
    }
    return Report(evaluations, returns, estimates, tuple(table.notes()), table)


def _check_output(file: Path) -> None:
    if file.suffix.lower() in FIGURE_FORMATS:
        check_picture(file)
    elif file.suffix.lower() not in TABLE_FORMATS:
        raise ConfigError(
            f"--out {file}: the name of a table ends in {', '.join(TABLE_FORMATS)}, "
            f"and that of a figure in {', '.join(FIGURE_FORMATS)}. Choose one of them."
        )


def _play(groups: Groups, request: Request, *, fresh: bool) -> dict[str, Evaluation]:
    """Returns each run's evaluation by the run's name, and plays those that are not stored."""
    results = {}
    side_by_side = []
    in_turn = []
    for runs in groups.values():
        for run in runs:
            # The controller's episodes are the same for all seeds.
            job = EvaluationJob(run.name, run.paths, request, "all" if run is runs[0] else "agents", run.fingerprint)
            if not fresh and (stored := job.stored()):
                results[run.name] = stored
            # The user's own simulators may need all cores, a licence, or the port that their instance's number gives.
            elif request.options.device == "cpu" and is_shipped(run.environment):
                side_by_side.append(job)
            else:
                in_turn.append(job)
    if (processes := process_count(len(side_by_side))) > 1:
        with progress(f"evaluating {len(side_by_side)} runs, {processes} at once") as advance:
            for done, (index, evaluation) in enumerate(play_side_by_side(side_by_side, processes), start=1):
                results[side_by_side[index].name] = evaluation
                advance(f"{done} done")
    else:
        in_turn += side_by_side
    return results | {job.name: job.play() for job in in_turn}


def _agent_score(evaluation: Evaluation) -> Score:
    """Returns the score that stands for a run. That is its first node's if the nodes' average has never trained."""
    return next(score for score in evaluation.scores if score.node != CONTROLLER)


def _pool_seeds(by_seed: Mapping[int, Evaluation], game: str) -> Evaluation:
    """Combines the evaluations of runs that differ only in their seeds. Only the first has a controller's score."""
    first, *others = by_seed.values()
    agents = [replace(_agent_score(result), node=f"seed {seed}", distance=0.0) for seed, result in by_seed.items()]
    controllers = [score for score in first.scores[:-1] if score.node == CONTROLLER]
    return replace(
        first,
        scores=(*controllers, *agents, *([_score_of_seeds(agents, game)] if others else [])),
        max_distance=0.0,
        nodes=(),
        missing=tuple(reason for result in by_seed.values() for reason in result.missing),
        warning=" ".join(dict.fromkeys(result.warning for result in by_seed.values() if result.warning)),
        comparison=compare([score.outcomes for score in agents], controllers[0].outcomes) if controllers else None,
    )


def _score_of_seeds(scores: Sequence[Score], game: str) -> Score:
    """Combines one score per training seed. Statistics are over their mean returns, since only runs are independent."""
    means = np.array([score.mean for score in scores])
    return Score(
        node=f"{len(scores)} seeds",
        episodes=sum(score.episodes for score in scores),
        mean=float(means.mean()),
        median=float(np.median(means)),
        std=float(means.std(ddof=1)),
        minimum=float(means.min()),
        maximum=float(means.max()),
        length=float(np.mean([score.length for score in scores])),
        distance=0.0,
        metrics=metric_means(score.metrics for score in scores),
        crashed_share=float(np.mean([score.crashed_share for score in scores])),
        outcomes=(),
        human_normalized=human_normalized(game, float(means.mean())),
    )


def _describe_conditions(evaluations: Mapping[str, Mapping[str, Evaluation]]) -> list[str]:
    """Returns lines that say how the agents have played. They name the variants and games only if those differ."""
    players: dict[str, list[tuple[str, str]]] = {}
    for variant, by_game in evaluations.items():
        for game, evaluation in by_game.items():
            protocol = f", Atari protocol {evaluation.protocol}" if evaluation.protocol else ""
            players.setdefault(f"{'greedy' if evaluation.greedy else 'sampled'} actions{protocol}", []).append(
                (variant, game)
            )
    if len(players) == 1:
        return list(players)
    remarks = []
    for condition, pairs in players.items():
        for variant in dict.fromkeys(variant for variant, _ in pairs):
            games = [game for owner, game in pairs if owner == variant]
            name = variant if len(games) == len(evaluations[variant]) else f"{variant} on {' and '.join(games)}"
            remarks.append((name, condition))
    return name_runs(remarks)


def _describe_results(
    groups: Groups, results: Mapping[str, Evaluation], evaluations: Mapping[str, Mapping[str, Evaluation]]
) -> list[str]:
    """Returns the comparisons with the user's controller, and lines about crashes and the evaluations' warnings."""
    lines = []
    remarks = []
    for (variant, game), runs in groups.items():
        if comparison := evaluations[variant][game].comparison:
            lines += comparison.describe("the agent" if len(groups) == 1 else f"{variant} on {game}").splitlines()
        for run in runs:
            result = results[run.name]
            lines += [f"missing: {reason}" for reason in run.missing]
            if result.warning:
                remarks.append((run.name, f"warning: {result.warning} Runs"))
            if (score := _agent_score(result)) is not result.scores[-1]:
                remarks.append((run.name, f"{score.node} counts, because the nodes never averaged their models"))
            if score.crashed_share:
                remarks.append((run.name, "crashed episodes count with their return so far"))
    return [*lines, *name_runs(remarks)]


def _write(file: Path, table: ScoreTable, groups: Groups, notes: Sequence[str]) -> None:
    if format_table := TABLE_FORMATS.get(file.suffix.lower()):
        with writing(file) as path:
            path.write_text(format_table(table), encoding="utf-8", errors="backslashreplace")
        return
    curves = [
        replace(read_run(run.directory), label=variant, game=game)
        for (variant, game), runs in groups.items()
        for run in runs
    ]
    draw_curves(file, curves, panels_of(curves), SummaryRow(table.summary), notes)
