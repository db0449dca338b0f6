"""The folder of a study, which has one run for each variant, environment and seed.

STUDY/
  study.json                        lists the runs and their settings, see ``StudyRecord``
  <variant>/<environment>/seed-N/   a run directory, see ``zpala.runs.directory``
  seed-N/                           the same, if the study has only seeds
  discarded/                        runs that failed, and whose settings or code have changed since
  stop                              written by zpala stop, for the study's launcher
"""

import re
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Any

from pydantic import BaseModel, Field, PositiveInt, ValidationError, field_validator

from zpala.config.study import BASELINE, STUDY_FILE
from zpala.errors import RunDirectoryError
from zpala.runs.directory import STOP_REQUEST, is_locked, write_atomically, writing
from zpala.runs.manifest import manifest_of_run


class StudyRun(BaseModel, frozen=True):
    """One run of a study. It may not have started or ended yet.

    Attributes:
        variant: Name of its variant.
        env: Its setting ``environment.id``.
        seed: Its setting ``run.seed``.
        directory: Its run directory, relative to the study's folder.
    """

    variant: str
    env: str
    seed: int
    directory: Path

    @field_validator("directory")
    @classmethod
    def _check_directory(cls, directory: Path) -> Path:
        path = PurePosixPath(directory)
        if path.is_absolute() or ".." in path.parts or not path.parts:
            raise ValueError("it must lie inside the study's folder")
        return directory


class StudySettings(BaseModel, ser_json_inf_nan="constants"):
    """The settings that the user gave for a study, by dotted name, without its seeds and its directory.

    Attributes:
        run_file: The run file's settings for all runs.
        overrides: The command's settings for all runs.
        variants: Each variant's own settings, and "nodes" if it has its own number of nodes.
        has_envs: Whether all variants play the environments of the study's runs. The settings then name none.
    """

    run_file: dict[str, Any] = {}
    overrides: dict[str, Any] = {}
    variants: dict[str, dict[str, Any]] = {}
    has_envs: bool = False


class StudyRecord(BaseModel, ser_json_inf_nan="constants"):
    """The content of study.json."""

    runs: list[StudyRun]
    settings: StudySettings | None = None
    # Format 7 had no ``settings``, but their names for each variant.
    given: dict[str, list[str]] = Field({}, exclude=True)
    cores_per_node: PositiveInt | None = None  # It is kept only if it affects the results.
    hardware: list[str] = []  # a description of each machine or cluster that has trained runs
    uses_gpu: bool = False  # whether a run was planned for a GPU


def read_study(folder: Path) -> list[StudyRun] | None:
    """Returns the runs of the study in ``folder``, with the baseline's first, or None if it has no study.

    Raises:
        RunDirectoryError: study.json is damaged.
    """
    return read_record(folder).runs or None


def read_record(folder: Path) -> StudyRecord:
    """Returns the study in ``folder``, which has no runs if there is none. Raises RunDirectoryError."""
    file = folder / STUDY_FILE
    try:
        return StudyRecord.model_validate_json(file.read_bytes())
    except FileNotFoundError, NotADirectoryError:
        return StudyRecord(runs=_unlisted_seeds(folder))
    except OSError as error:
        raise RunDirectoryError(f"{file}: can't read it ({error.strerror}).") from None
    except ValidationError as error:
        first = error.errors()[0]
        place = "".join(f"{part}: " for part in first["loc"])
        raise RunDirectoryError(
            f"{file} is damaged: {place}{first['msg']}. Delete it, and repeat the study's command."
        ) from None


def write_record(folder: Path, record: StudyRecord) -> None:
    with writing(folder):
        write_atomically(folder / STUDY_FILE, record.model_dump_json(indent=2) + "\n")


def started_runs(path: Path) -> list[Path]:
    """Returns the directories of the runs that have started if ``path`` is a study, or else ``path`` alone."""
    study = read_study(path)
    if study is None:
        return [path]
    return [path / run.directory for run in study if (path / run.directory / "config.toml").exists()]


def unstarted_runs(path: Path) -> list[Path]:
    """Returns the directories of the runs that have not started if ``path`` is a study."""
    runs = [path / run.directory for run in read_study(path) or ()]
    return [run for run in runs if not (run / "config.toml").exists()]


def request_stop(path: Path) -> None:
    """Tells the launcher of the study in ``path``, if there is one, to stop its runs and to start no further ones."""
    if (path / STUDY_FILE).exists() and is_locked(path):
        with writing(path):
            (path / STOP_REQUEST).touch()


def _unlisted_seeds(folder: Path) -> list[StudyRun]:
    """Returns the runs ``seed-N`` in ``folder``, which zpala 0.6.0 wrote without a study.json."""
    runs = []
    for path in folder.glob("seed-*/"):
        if match := re.fullmatch("seed-([0-9]+)", path.name):
            with suppress(RunDirectoryError):  # Opening that run reports it.
                if manifest := manifest_of_run(path):
                    env = str(manifest.settings["environment.id"])
                    runs.append(StudyRun(variant=BASELINE, env=env, seed=int(match[1]), directory=Path(path.name)))
    return sorted(runs, key=lambda run: run.seed)
