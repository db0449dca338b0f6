"""``zpala eval`` for a study, or for several runs: evaluates each run, and compares the variants across the games."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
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
from zpala.results.evaluate import CONTROLLER, Evaluation, Score, describe_edits
from zpala.results.experiments import describe_variants
from zpala.results.figures import FIGURE_FORMATS, check_picture
from zpala.results.output_files import writing
from zpala.results.parallel_evaluation import Job, play_alone, play_side_by_side, process_count
from zpala.results.report_runs import CHECKPOINT, NEWEST, ReportRun, by_run, load_runs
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
        notes: Lines that give the method, say what each variant changes, and name the runs that are left out, have not
            finished, or have played edited code.
        stored: The names of the runs whose evaluations were stored by an earlier report, and have not played again.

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
    stored: tuple[str, ...] = field(compare=False)
    _table: ScoreTable = field(repr=False, compare=False)

    @property
    def scores(self) -> tuple[Score, ...]:
        """The scores of all ``evaluations``, one after the other."""
        return tuple(score for _, evaluation in self._entries() for score in evaluation.scores)

    def table(self) -> str:
        """Returns a text table with a row for each game and a column for each variant, followed by the notes."""
        (_, first), *others = self._entries()
        text = self._table.text()
        if self.stored:
            text += f"\nstored evaluations were used for {len(self.stored)} run(s); --fresh plays them again"
        if others:
            return text
        seeds = replace(first, missing=(), warning="", comparison=None, protocol="", edited=())  # The notes have these.
        return f"{seeds.table()}\n\n{text}"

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
        document = {"games": games, "scale": scale, "summary": summary, "notes": self.notes, "stored": self.stored}
        return json.dumps({**document, "scores": scores}, indent=2)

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
    if not out and not selected[0].study and len(by_run(selected)) == 1:
        return play_alone(Job(selected[0].name, partial(request.evaluate, [run.path for run in selected])))
    if request.options.all_nodes:
        raise ConfigError("--all-nodes compares the nodes of one run. Name only one run, without --out.")
    with progress("reading the runs"):
        groups, warnings = load_runs(selected, request, unfinished=unfinished)
    results, stored = _play(groups, request, fresh=fresh)
    edits = name_runs(
        (name, describe_edits(result.edited)) for name, result in sorted(results.items()) if result.edited
    )
    warnings = [*_describe_request(groups, request), *left_out, *warnings, *edits]
    evaluations: dict[str, dict[str, Evaluation]] = {}
    games = []
    for (variant, game), runs in groups.items():
        by_seed = {run.seed: results[run.name] for run in runs}
        evaluations.setdefault(variant, {})[game] = _pool_seeds(by_seed, game)
        means = np.array([[_agent_score(evaluation).mean for evaluation in by_seed.values()]])
        is_unfinished = any(run.state for run in runs)
        is_edited = any(result.edited for result in by_seed.values())
        protocol = runs[0].experiment.protocol
        games.append(GameReturns(variant, game, protocol, means, list(by_seed), is_unfinished, is_edited))
    summary = summarise(games, RESAMPLES)
    changes = describe_variants([runs[0].experiment for runs in groups.values()], [variant for variant, _ in groups])
    remarks = [
        *changes,
        *_describe_conditions(evaluations),
        *warnings,
        *_describe_results(groups, results, evaluations),
    ]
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
    return Report(evaluations, returns, estimates, tuple(table.notes()), stored, table)


def _check_output(file: Path) -> None:
    if file.suffix.lower() in FIGURE_FORMATS:
        check_picture(file)
    elif file.suffix.lower() not in TABLE_FORMATS:
        raise ConfigError(
            f"--out {file}: the name of a table ends in {', '.join(TABLE_FORMATS)}, "
            f"and that of a figure in {', '.join(FIGURE_FORMATS)}. Choose one of them."
        )


def _play(groups: Groups, request: Request, *, fresh: bool) -> tuple[dict[str, Evaluation], tuple[str, ...]]:
    """Returns each run's evaluation by the run's name, and the names of those that were stored. The others play."""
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
                side_by_side.append(Job(job.name, job.play))
            else:
                in_turn.append(Job(job.name, job.play))
    stored_names = tuple(results)
    if (processes := process_count(len(side_by_side))) > 1:
        with progress(f"evaluating {len(side_by_side)} runs, {processes} at once") as advance:
            for done, (index, evaluation) in enumerate(play_side_by_side(side_by_side, processes), start=1):
                results[side_by_side[index].name] = evaluation
                advance(f"{done} done")
    else:
        in_turn += side_by_side
    return results | {job.name: play_alone(job) for job in in_turn}, stored_names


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
        edited=tuple(sorted({name for result in by_seed.values() for name in result.edited})),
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


def _describe_request(groups: Groups, request: Request) -> list[str]:
    """Returns a line with the user's choices by which all runs play otherwise than at the end of their training."""
    choices = [f"{name} {value}" for name, value in request.overrides.items()]
    checkpoint, *others = {run.experiment.settings[CHECKPOINT] for runs in groups.values() for run in runs}
    if checkpoint != NEWEST and not others:  # Different checkpoints make different variants.
        choices.append(f"the checkpoint {checkpoint}")
    if request.node:
        choices.append(f"the model of {request.node}")
    return [f"played with {'; '.join(choices)}"] if choices else []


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
