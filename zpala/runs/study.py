"""The folder of a study, which has one run for each variant, environment and seed.

STUDY/
  study.json                        lists the runs, see ``StudyRun``
  <variant>/<environment>/seed-N/   a run directory, see ``zpala.runs.directory``
  seed-N/                           the same, if the study has only seeds
"""

import re
from contextlib import suppress
from pathlib import Path, PurePosixPath

from pydantic import BaseModel, ValidationError, field_validator

from zpala.errors import RunDirectoryError
from zpala.runs.directory import write_atomically, writing
from zpala.runs.manifest import manifest_of_run

STUDY_FILE = "study.json"
BASELINE = "baseline"  # the name of the only variant of a study that names none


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


class _StudyFile(BaseModel):
    runs: list[StudyRun]


def read_study(folder: Path) -> list[StudyRun] | None:
    """Returns the runs of the study in ``folder``, with the baseline's first, or None if it has no study.

    Raises:
        RunDirectoryError: study.json is damaged.
    """
    file = folder / STUDY_FILE
    try:
        return _StudyFile.model_validate_json(file.read_bytes()).runs
    except FileNotFoundError, NotADirectoryError:
        return _unlisted_seeds(folder) or None
    except OSError as error:
        raise RunDirectoryError(f"{file}: can't read it ({error.strerror}).") from None
    except ValidationError as error:
        first = error.errors()[0]
        place = "".join(f"{part}: " for part in first["loc"])
        raise RunDirectoryError(
            f"{file} is damaged: {place}{first['msg']}. Delete it, and repeat the study's command."
        ) from None


def write_study(folder: Path, runs: list[StudyRun]) -> None:
    with writing(folder):
        write_atomically(folder / STUDY_FILE, _StudyFile(runs=runs).model_dump_json(indent=2) + "\n")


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
