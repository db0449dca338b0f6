"""Keeps the evaluations of a report in their runs, as RUN/evaluations/KEY.json.

The key is a checksum of everything that decides the result: the models, the options, the settings that play, the
current content of the user's source files, the state of the files that the settings name, and the versions of zpala and
of the packages that the run imports.
"""

import json
import os
import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from pathlib import Path

import xxhash
from pydantic import TypeAdapter

from zpala.config.sections import Config
from zpala.results.evaluate import Evaluation, EvaluationOptions, Players, evaluate_runs
from zpala.runs.checkpoints import Checkpoint, result_path
from zpala.runs.directory import write_atomically
from zpala.runs.manifest import digest, make_manifest
from zpala.runs.trained_models import load_agents, manifest_of
from zpala.system.user_code.references import CodeReference
from zpala.system.user_code.source_discovery import checksum

FOLDER = "evaluations"
FILES_MAX = 10_000  # A folder with more entries is not searched, so its evaluations always play again.
_ARGUMENTS = ("environment.id", "environment.args", "environment.wrappers", "environment.controller", "network.args")
_EVALUATION = TypeAdapter(Evaluation)


@dataclass(frozen=True, slots=True)
class Request:
    """The user's choices for an evaluation, which all its runs share. They are the arguments of ``evaluate_runs``."""

    options: EvaluationOptions
    node: str | None = None
    checkpoint: str | None = None
    overrides: Mapping[str, object] = field(default_factory=dict)
    trust: bool = False

    def evaluate(self, paths: Sequence[Path], players: Players = "all", *, quietly: bool = False) -> Evaluation:
        return evaluate_runs(
            paths,
            replace(self.options, quiet=quietly or self.options.quiet),
            node=self.node,
            checkpoint=self.checkpoint,
            players=players,
            overrides=self.overrides,
            trust=self.trust,
        )


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """The checksums of the inputs of one run's evaluation."""

    settings: str  # the settings that play, and the versions of packages
    models: str
    sources: Mapping[str, str]  # by the paths of the user's source files

    @classmethod
    def of(cls, checkpoints: Sequence[Checkpoint], configs: Sequence[Config]) -> Fingerprint:
        """``configs`` has the settings with which the agent, and any controller, will play."""
        trained = manifest_of(*checkpoints)
        current = [make_manifest(config, None) for config in configs]
        texts = _strings([[manifest.settings[name] for name in _ARGUMENTS] for manifest in current])
        changed_at = list(map(_file_states, [*(file.path for file in trained.data.values()), *texts]))
        # Only training has found the files that the user's code imports after it has extended ``sys.path``.
        paths = [file.path for manifest in (trained, *current) for file in manifest.sources.values()]
        settings = [[manifest.learning(), manifest.objects, manifest.versions] for manifest in current]
        return cls(digest([settings, changed_at]), _models_checksum(checkpoints), _checksums(paths))


@dataclass(frozen=True, slots=True)
class EvaluationJob:
    """The evaluation of one run. It can be pickled for a child process."""

    name: str
    paths: Sequence[Path]  # the run's directories, from one or more of its machines
    request: Request
    players: Players
    fingerprint: Fingerprint

    def stored(self) -> Evaluation | None:
        """Returns the result of an earlier evaluation with the same inputs. A damaged file counts as none."""
        with suppress(OSError, ValueError, RecursionError):
            evaluation = _EVALUATION.validate_python(json.loads(self._file().read_bytes()))
            if evaluation.scores:
                return evaluation
        return None

    def play(self, *, quietly: bool = False) -> Evaluation:
        """Evaluates the run, and stores the result if the run's directory can be written."""
        request = self.request
        evaluation = request.evaluate(self.paths, self.players, quietly=quietly)
        # If the run has trained on meanwhile, or the user has edited a file, the result may not belong to the key.
        checkpoints, _ = load_agents(self.paths, request.node, request.checkpoint)
        before = self.fingerprint
        if _models_checksum(checkpoints) == before.models and _checksums(list(before.sources)) == before.sources:
            with suppress(OSError):
                self._file().parent.mkdir(exist_ok=True)
                write_atomically(self._file(), evaluation.json())
        return evaluation

    def _file(self) -> Path:
        options, inputs = self.request.options, self.fingerprint
        choices = [options.episodes, options.stochastic, options.seed, options.device, options.num_envs, self.players]
        # The paths of the files are left out, so that a moved study keeps its results.
        key = digest([choices, inputs.settings, inputs.models, sorted(set(inputs.sources.values()))])
        return result_path(self.paths[0], FOLDER) / f"{key[:32]}.json"


def _strings(value: object) -> Iterator[str]:
    """Yields the strings in a setting's value, also those among the arguments of a call such as ``Noise("a.csv")``."""
    if isinstance(value, str):
        yield value
        with suppress(ValueError):
            yield from _strings(CodeReference.parse(value).literals())
    elif isinstance(value, Mapping | list | tuple):
        for entry in value.values() if isinstance(value, Mapping) else value:
            yield from _strings(entry)


def _file_states(text: str) -> object:
    """Returns the size and the time of change of the file that ``text`` may name, or of all files in that folder."""
    path = os.path.expanduser(text)
    if not os.path.exists(path):
        return None
    files = list(islice(chain([Path(path)], Path(path).rglob("*")), FILES_MAX))
    if len(files) == FILES_MAX:
        return secrets.token_hex()
    states = []
    for file in sorted(files):
        with suppress(OSError):
            status = file.stat()
            states.append([file.name, status.st_size, status.st_mtime_ns])
    return states


def _models_checksum(checkpoints: Sequence[Checkpoint]) -> str:
    contents = []
    for saved in checkpoints:
        parameters = {name: xxhash.xxh3_128_hexdigest(array.tobytes()) for name, array in saved.model.items()}
        contents.append([parameters, saved.wrapper_states, saved.state, saved.manifest])
    return digest(contents)


def _checksums(paths: Sequence[str]) -> dict[str, str]:
    return {path: checksum(Path(path)) for path in paths if Path(path).is_file()}
