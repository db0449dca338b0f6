"""``zpala eval`` for runs of several games: evaluates each game, and summarises the human-normalised scores."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType

from zpala.errors import RunDirectoryError
from zpala.results.atari_scores import (
    describe_summary,
    experiment_of,
    game_name,
    human_normalized,
    recorded_environment,
    reference_scores,
    summarise,
)
from zpala.results.evaluate import Evaluation, EvaluationOptions, evaluate_runs
from zpala.runs.checkpoints import refers_to_best
from zpala.runs.trained_models import are_separate_runs, load_agents, load_seeds, manifest_of, node_count


@dataclass(frozen=True, slots=True)
class MultiGameEvaluation:
    """The evaluations of several games, summarised separately for each Atari protocol, such as sticky actions."""

    evaluations: Mapping[str, Evaluation]  # by ``game_name``
    seeds: Mapping[str, int]  # the number of independent runs of each game
    warnings: Sequence[str]

    def returns_by_protocol(self) -> dict[str, dict[str, float]]:
        """Returns each game's mean return, by Atari protocol and game. Games without a human score are left out."""
        returns: dict[str, dict[str, float]] = {}
        for game, evaluation in self.evaluations.items():
            if game in reference_scores():
                returns.setdefault(evaluation.protocol, {})[game] = evaluation.scores[-1].mean
        return returns

    def table(self) -> str:
        lines = ["\n\n".join(evaluation.table() for evaluation in self.evaluations.values())]
        for protocol, returns in self.returns_by_protocol().items():
            lines += describe_summary(f"{protocol}: evaluation return, mean of the runs", returns, self.seeds)
        return "\n".join([*lines, *(f"warning: {warning}" for warning in self.warnings)])

    def json(self) -> str:
        summaries = [
            {
                "protocol": protocol,
                "human_normalized": {game: human_normalized(game, value) for game, value in returns.items()},
                **summarise(returns),
            }
            for protocol, returns in self.returns_by_protocol().items()
        ]
        games = {game: json.loads(evaluation.json()) for game, evaluation in self.evaluations.items()}
        return json.dumps({"games": games, "summaries": summaries, "warnings": self.warnings}, indent=2)


def evaluate_games(
    runs: Sequence[Path],
    options: EvaluationOptions,
    *,
    node: str | None = None,
    checkpoint: str | None = None,
    overrides: Mapping[str, object] = MappingProxyType({}),
    trust: bool = False,
) -> Evaluation | MultiGameEvaluation:
    """Groups ``runs`` by Atari game or environment, and evaluates each group. One game gives a plain ``Evaluation``."""

    def evaluate(paths: Sequence[Path]) -> Evaluation:
        return evaluate_runs(paths, options, node=node, checkpoint=checkpoint, overrides=overrides, trust=trust)

    if len(runs) == 1:
        return evaluate(runs)
    by_game: dict[str, list[Path]] = {}
    experiments: dict[str, Mapping[str, object]] = {}
    warnings = []
    for run in runs:
        try:
            # Of the directories of one run on several machines, only one has the best model.
            checkpoints, _ = load_agents([run.parent if refers_to_best(run) else run])
            manifest = manifest_of(*checkpoints)
        except RunDirectoryError as error:
            warnings.append(f"{run} is left out: {error}")
            continue
        game = game_name(recorded_environment(manifest))
        by_game.setdefault(game, []).append(run)
        if game in reference_scores():
            experiments[game] = {**experiment_of(manifest), "number of nodes": node_count(checkpoints)}
    if len(by_game) < 2:
        return evaluate(runs)
    # Load all runs first, so that incompatible runs fail now and not after an hour of evaluation.
    seeds = {game: _count_seeds(paths, options, node, checkpoint) for game, paths in by_game.items()}
    evaluations = {game: evaluate(by_game[game]) for game in sorted(by_game)}
    if len({evaluations[game].greedy for game in experiments}) > 1:
        warnings.append("only some of the games have sampled their actions. --stochastic or --greedy plays all alike")
    return MultiGameEvaluation(evaluations, seeds, [*warnings, *_differences(experiments)])


def _count_seeds(runs: Sequence[Path], options: EvaluationOptions, node: str | None, checkpoint: str | None) -> int:
    if are_separate_runs(runs):
        return len(load_seeds(runs, node, checkpoint, plays_as_stored=options.stochastic is None)[0])
    load_agents(runs, node, checkpoint)
    return 1


def _differences(experiments: Mapping[str, Mapping[str, object]]) -> list[str]:
    """Returns a warning for each setting that differs between the runs of the Atari games in the score summary."""
    warnings = []
    for name in sorted({name for settings in experiments.values() for name in settings}):
        games_by_value: dict[str, list[str]] = {}
        for game, settings in experiments.items():
            games_by_value.setdefault(str(settings.get(name)), []).append(game)
        if len(games_by_value) > 1:
            values = "; ".join(f"{value} for {', '.join(games)}" for value, games in games_by_value.items())
            subject = "protocol" if name == "environment.id" else name
            warnings.append(f"the games differ in the {subject} of their training: {values}")
    return warnings
