"""Records the settings that a study's commands gave, and reads them back for ``zpala launch STUDY_FOLDER``."""

from collections.abc import Iterator, Mapping
from pathlib import Path

from zpala.config.cli_options import with_separate_entries
from zpala.config.settings_source import SettingsSource
from zpala.config.study import NODES_FIELD, STUDY_FILE, Study, find_study
from zpala.errors import RunDirectoryError, list_names
from zpala.runs.code_trust import admit_study, note_study_as_trusted
from zpala.runs.directory import read_facts
from zpala.runs.manifest import Manifest, manifest_of_run
from zpala.runs.study import StudyRecord, StudySettings, read_record

_ENV = "environment.id"
_OF_EACH_RUN = ("run.seed", "run.directory")


def study_in(folder: Path, overrides: Mapping[str, object], given: SettingsSource, *, trust: bool) -> Study:
    """Returns the study in ``folder``, changed by a command as if the folder were its run file; see ``find_study``.

    Without ``trust``, it raises RunDirectoryError if the study could run code that this user has not given it here.
    """
    if folder.is_symlink():  # The link runs/latest may change.
        folder = folder.parent / folder.readlink()
    record = read_record(folder)
    manifests = {run: manifest for run in record.runs if (manifest := manifest_of_run(folder / run.directory))}
    settings = settings_of(folder, record)
    variants = list(dict.fromkeys(run.variant for run in record.runs))
    if unknown := [name for name in variants if name not in settings.variants]:
        raise RunDirectoryError(f"{folder}: the settings of {list_names(unknown)} aren't stored. Repeat their command.")
    values = settings.run_file | {
        "study.seeds": list(dict.fromkeys(run.seed for run in record.runs)),
        "study.variants": {name: settings.variants[name] for name in variants},
    }
    envs = list(dict.fromkeys(run.env for run in record.runs))
    if settings.has_envs:
        values |= {"study.envs": envs} if len(envs) > 1 else {_ENV: envs[0]}
    source = SettingsSource(str(folder / STUDY_FILE), values, {})
    stored = find_study(source, settings.overrides, SettingsSource("", {}, {}))
    study = find_study(source, {**settings.overrides, "run.directory": str(folder), **overrides}, given)
    assert stored is not None and study is not None  # noqa: S101, PT018  # The source has a section [study].
    admit_study(list(_tables_of(stored)), manifests.values(), folder, trust=trust)
    return study


def _tables_of(study: Study) -> Iterator[Mapping[str, object]]:
    """Yields all settings of a stored study, in the tables in which ``updated`` has noted them as trusted."""
    in_file = dict(study.run_file.values if study.run_file else {})
    yield from ({_ENV: env} for env in [*study.envs, in_file.pop(_ENV, "")])
    yield from (in_file, study.overrides, *(variant.settings.values for variant in study.variants))


def updated(stored: StudySettings, command: StudySettings, record: StudyRecord, envs: list[str]) -> StudySettings:
    """Returns the settings of the study ``record``, to which ``command`` has added runs on ``envs``."""
    has_envs = stored.has_envs or command.has_envs
    run_file, overrides = (
        {name: value for name, value in table.items() if name not in _OF_EACH_RUN and not (has_envs and name == _ENV)}
        for table in (command.run_file, command.overrides)
    )
    omitted = {run.variant for run in record.runs} - command.variants.keys()
    variants = command.variants
    if omitted:  # Their shared settings stay, so the command's become part of its own variants.
        shared = stored.run_file | stored.overrides
        own = {name: value for name, value in (run_file | overrides).items() if shared.get(name, ...) != value}
        variants = {name: own | table for name, table in variants.items()}
    in_file = {name: value for name, value in run_file.items() if name != _ENV}
    named_envs = [{_ENV: env} for env in [*envs, run_file.get(_ENV, "")]]
    note_study_as_trusted([in_file, overrides, *variants.values(), *named_envs])
    if omitted:
        run_file, overrides = (
            {name: value for name, value in table.items() if not (has_envs and name == _ENV)}
            for table in (stored.run_file, stored.overrides)
        )
    variants = {name: stored.variants[name] for name in omitted & stored.variants.keys()} | variants
    return StudySettings(run_file=run_file, overrides=overrides, variants=variants, has_envs=has_envs)


def settings_of(folder: Path, record: StudyRecord) -> StudySettings:
    """Returns the settings that the commands of a study gave.

    Until format 7, study.json had at most their names. The values come from each variant's first run that has begun.
    """
    if record.settings is not None:
        return record.settings
    tables: dict[str, dict[str, object]] = {}
    for run in record.runs:
        if run.variant not in tables and (manifest := manifest_of_run(folder / run.directory)):
            names = record.given.get(run.variant, manifest.given)
            tables[run.variant] = _values_of(manifest, set(names) - {*_OF_EACH_RUN, _ENV})
            if NODES_FIELD in names:
                tables[run.variant][NODES_FIELD] = read_facts(folder / run.directory).nodes
    shared = {
        name: value
        for name, value in next(iter(tables.values()), {}).items()
        if name != NODES_FIELD
        and all(table.get(name, ...) == value for table in tables.values())
        and all(name.startswith(tuple(names)) for names in record.given.values())
    }
    variants = {variant: {name: table[name] for name in table.keys() - shared} for variant, table in tables.items()}
    return StudySettings(overrides=shared, variants=variants, has_envs=bool(record.runs))


def _values_of(manifest: Manifest, names: set[str]) -> dict[str, object]:
    return with_separate_entries({name: value for name, value in manifest.settings.items() if name in names})
