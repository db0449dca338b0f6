"""The description of a study, from a run file and a command."""

from pathlib import Path

import pytest

from tests.pages.markdown import MANUAL, ROOT, blocks
from zpala.cli.variants import parse_variants
from zpala.config.precedence import load_config
from zpala.config.settings_source import SettingsSource
from zpala.config.study import find_study
from zpala.config.toml_files import file_source, toml_source
from zpala.errors import ConfigError

FILE = """\
[environment]
args = { a = 1 }
[study]
envs = ["A-v0", "B-v0"]
seeds = "1-2,7"
[study.variants.baseline]
[study.variants.idea]
algorithm.gamma = 0.5
environment.args = { b = 2 }
lr = 0.1
nodes = 2
"""


def study_of(text="", overrides=None, **given):
    source = toml_source(text, "folder/mine.toml") if text else None
    return find_study(source, overrides or {}, SettingsSource("", given, {}))


def test_a_variant_wins_over_the_command_and_the_file():
    study = study_of(FILE, {"algorithm.lr": 0.2, "algorithm.num_steps": 3})
    assert (study.envs, study.seeds, study.name) == (["A-v0", "B-v0"], [1, 2, 7], "mine")
    assert [(variant.name, variant.nodes) for variant in study.variants] == [("baseline", None), ("idea", 2)]
    config = load_config(study.run_file, study.overrides_of(study.variants[1], "B-v0"))
    assert (config.algorithm.lr, config.algorithm.gamma, config.algorithm.num_steps) == (0.1, 0.5, 3)
    assert (config.environment.id, config.environment.args) == ("B-v0", {"a": 1, "b": 2})


def test_the_command_replaces_lists_and_adds_variants():
    study = study_of(FILE, {"run.seed": 5}, envs="C-v0, D-v0,", variants={"new": {"settings": {"run.eval_every": 9}}})
    assert (study.envs, study.seeds) == (["C-v0", "D-v0"], ())
    assert [variant.name for variant in study.variants] == ["baseline", "idea", "new"]
    assert study.variants[2].settings.values == {"run.eval_every": 9}
    assert study_of("[run]\nseed = 3", nodes=2) is None


def test_a_variant_on_the_command_line_takes_the_options_of_settings():
    variants = parse_variants(["baseline", "idea=--algorithm 'my idea.py:A' -n 2 --set algorithm.gamma=0.5"])
    assert variants == {
        "baseline": {"nodes": None},
        "idea": {"algorithm.name": "my idea.py:A", "algorithm.gamma": 0.5, "nodes": 2},
    }


@pytest.mark.parametrize("texts", [["ppo"], ["a=--gamma 1"], ["a=ppo"], ["a='"], ["a=--slurm x"], ["a=", "a="]])
def test_a_malformed_variant_is_refused(texts):
    with pytest.raises(ConfigError, match=r"^--variant (a|ppo)"):
        parse_variants(texts)


@pytest.mark.parametrize(
    "lines",
    [
        "[study]\ngames = ['A-v0']",
        "[study]\nseeds = 3",
        "[study]\nseeds = []",
        "[study]\nseeds = [-1]",
        "[study]\nseeds = '1-999999999'",
        "[study]\nenvs = 8",
        "[study]\nnodes = 0",
        "[study]\nvariants = ['a']",
        "\n[study.variants.'../a']",
        "\n[study.variants.stop]",
        "[study.variants.a]\nrun.seed = 1",
        "[study.variants.a]\nnodes = true",
        "[run]\nseed = 1\n[study]\nseeds = [2]",
    ],
)
def test_an_error_names_its_line(lines):
    with pytest.raises(ConfigError, match=r"^folder/mine.toml, line 2: "):
        study_of(lines)


def test_other_commands_refuse_the_run_file_of_a_study():
    with pytest.raises(ConfigError, match="zpala launch"):
        load_config(toml_source(FILE, "mine.toml"), {})


def test_the_shipped_studies_are_valid(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    Path("my_idea.py").write_text("import zpala\nclass MyA2C(zpala.A2C): pass\n")
    Path("guide.toml").write_text(blocks(MANUAL["guides/studies.md"], "toml")[0])
    for file in [Path("guide.toml"), ROOT / "examples/atari3.toml", *ROOT.glob("tests/benchmarks/studies/*.toml")]:
        study = find_study(file_source(file), {}, SettingsSource("", {}, {}))
        for variant in study.variants:
            assert load_config(study.run_file, study.overrides_of(variant, study.envs[0])).preset
