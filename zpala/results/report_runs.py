"""Reads the runs of a report, and groups them by variant and game, before any of them plays."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from zpala.environments.settings import EnvironmentConfig
from zpala.errors import ConfigError, Error, RunDirectoryError
from zpala.gossip.messages import FINISH_REASONS
from zpala.results.atari_scores import game_name, protocol_of, recorded_environment
from zpala.results.experiments import (
    NODES,
    Experiment,
    differences_between_games,
    experiment_of,
    game_labels,
    origins_of,
    plan_of,
    variant_labels,
)
from zpala.results.run_selection import SelectedRun, name_runs, unfinished_state
from zpala.results.stored_evaluations import Fingerprint, Request
from zpala.runs.checkpoints import BEST, Checkpoint, refers_to_best
from zpala.runs.code_trust import settings_for_comparing
from zpala.runs.trained_models import are_separate_runs, load_agents, manifest_of, node_count

CHECKPOINT = "checkpoint"  # the name of the chosen checkpoint among an experiment's settings
NEWEST = "newest"
_DAMAGED = "its final model is damaged"


@dataclass(frozen=True, slots=True)
class ReportRun:
    """A run that has a model to evaluate. It doesn't hold the model, because a study may have hundreds."""

    name: str
    paths: Sequence[Path]  # from one or more of its machines
    experiment: Experiment
    seed: int
    state: str  # why its model is not the result of a finished run, or ""
    samples_actions: bool
    environment: EnvironmentConfig  # the settings with which it will play
    missing: Sequence[str]  # the reasons why nodes are left out
    fingerprint: Fingerprint
    versions: Mapping[str, str]  # see ``Manifest``

    @property
    def directory(self) -> Path:
        return _directory(self.paths[0])


def load_runs(
    selected: Sequence[SelectedRun], request: Request, *, unfinished: bool
) -> tuple[dict[tuple[str, str], list[ReportRun]], list[str]]:
    """Returns the runs by variant and game, in the order of their seeds, and warnings that name irregular runs.

    A study's run whose final model is damaged counts only with ``unfinished``.
    """
    runs = []
    errors: dict[str, Error] = {}
    for members in by_run(selected):
        paths = [member.path for member in members]
        try:
            checkpoints, missing = load_agents(paths, request.node, request.checkpoint)
        except (RunDirectoryError, ConfigError) as error:
            if not _directory(paths[0]).exists():  # a typing error
                raise
            errors[members[0].name] = error
            continue
        run = _describe_run(members[0], paths, checkpoints, missing, request)
        if run.state == _DAMAGED and members[0].study and not unfinished:
            text = f"{run.directory}: {_DAMAGED}. Copy the run again, or count an earlier checkpoint with --unfinished."
            errors[run.name] = RunDirectoryError(text)
        else:
            runs.append(run)
    if not runs:
        raise next(iter(errors.values()))
    games, numbered = game_labels([run.experiment for run in runs], [run.name for run in runs])
    runs = [replace(run, experiment=run.experiment._replace(game=game)) for run, game in zip(runs, games, strict=True)]
    experiments = [run.experiment for run in runs]
    labels = variant_labels(experiments)
    by_seed: dict[tuple[str, str], dict[int, ReportRun]] = {}
    remarks = []
    for run, label in zip(runs, labels, strict=True):
        first = by_seed.setdefault((label, run.experiment.game), {}).setdefault(run.seed, run)
        if first is not run:
            remarks.append((run.name, f"left out (repeats the settings and the seed of {first.name})"))
        elif run.state:
            remarks.append((run.name, f"counted, though {run.state}"))
    groups = {key: [seeds[seed] for seed in sorted(seeds)] for key, seeds in by_seed.items()}
    if request.options.stochastic is None:
        for seeds in groups.values():
            _check_sampling(seeds)
    unreadable = [f"{name} is left out: {error}" for name, error in errors.items()]
    differences = [*differences_between_games(experiments, labels), *_differing_versions(runs)]
    return groups, [*unreadable, *name_runs(remarks), *numbered, *differences]


def _differing_versions(runs: Sequence[ReportRun]) -> list[str]:
    """Returns a line for each package that the runs had in several versions. An upgrade makes no new variant."""
    versions: dict[str, dict[str, None]] = {}
    for run in runs:
        for package, version in run.versions.items():
            versions.setdefault(package, {})[version] = None
    return [
        f"the runs were trained with different versions of {package}: {', '.join(values)}"
        for package, values in versions.items()
        if len(values) > 1
    ]


def by_run(selected: Sequence[SelectedRun]) -> list[list[SelectedRun]]:
    """Groups the directories that come from different machines of one run."""
    groups: list[list[SelectedRun]] = []
    nodes = {run: {node.name for node in _directory(run.path).glob("nodes/*/")} for run in selected}
    for candidate in selected:
        # Most runs have equal names of nodes, which spares reading the files of every pair.
        possible = (group for group in groups if nodes[candidate].isdisjoint(nodes[group[0]]))
        if group := next((group for group in possible if _are_one_run([*group, candidate])), None):
            group.append(candidate)
        else:
            groups.append([candidate])
    return groups


def _are_one_run(members: Sequence[SelectedRun]) -> bool:
    if any(member.study for member in members):
        return False
    try:
        return not are_separate_runs([member.path for member in members])
    except RunDirectoryError:  # Loading that path reports it.
        return False


def _describe_run(
    selected: SelectedRun,
    paths: Sequence[Path],
    checkpoints: Sequence[Checkpoint],
    missing: list[str],
    request: Request,
) -> ReportRun:
    manifest = manifest_of(*checkpoints)
    config, controller = settings_for_comparing(manifest, paths[0], request.overrides, trust=request.trust)
    trained = recorded_environment(manifest)
    game = game_name(trained)
    if (played := game_name(config.environment)) != game:  # The reference scores of ``game`` don't apply then.
        game = f"{game} played as {played}"
    settings = experiment_of(manifest) | plan_of(saved.summary for saved in checkpoints)
    settings[NODES] = str(node_count(checkpoints))
    settings[CHECKPOINT] = request.checkpoint or (BEST if checkpoints[0].path.name == BEST else NEWEST)
    return ReportRun(
        name=selected.name,
        paths=paths,
        experiment=Experiment(
            selected.variant, game, protocol_of(trained), settings, origins_of(manifest, selected.study)
        ),
        seed=manifest.settings["run.seed"],
        state=_state_of(paths, checkpoints),
        samples_actions=manifest.samples_actions,
        environment=config.environment,
        missing=missing,
        fingerprint=Fingerprint.of(checkpoints, [config, controller] if controller else [config]),
        versions=manifest.versions,
    )


def _state_of(paths: Sequence[Path], checkpoints: Sequence[Checkpoint]) -> str:
    is_final = any(saved.summary.finish_reason in FINISH_REASONS and not saved.is_fallback for saved in checkpoints)
    if nodes := [node for path in paths for node in _directory(path).glob("nodes/*/")]:
        has_fallback = any(saved.is_fallback for saved in checkpoints)
        return unfinished_state(nodes) or (_DAMAGED if has_fallback and not is_final else "")
    # The user has named a node or a checkpoint.
    return "" if is_final or checkpoints[0].path.name == BEST else "not the final model"


def _directory(path: Path) -> Path:
    return path.parent if refers_to_best(path) else path


def _check_sampling(seeds: Sequence[ReportRun]) -> None:
    for run in seeds:
        if run.samples_actions != seeds[0].samples_actions:
            raise RunDirectoryError(
                f"only one of {seeds[0].name} and {run.name} samples its actions. "
                "Add --stochastic or --greedy to play them alike."
            )
