"""The Markdown pages are correct: links, commands, messages, metrics, presets, run files and generated tables."""

import ast
import functools
import importlib.util
import re
import shlex
import tomllib
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command
from typer.testing import CliRunner

import zpala
from tests.environments.pools import environment_spec
from tests.pages.markdown import DOCS, MANUAL, PAGES, ROOT, anchors, blocks, commands
from tests.pages.reference import GENERATORS, page
from tests.rl.rollouts import network_of
from zpala.cli.commands import app
from zpala.config.precedence import load_config
from zpala.config.toml_files import preset_names
from zpala.gossip.hosts import parse_hosts
from zpala.rl.models.settings import NETWORK_NAMES
from zpala.transport.topology_files import shipped_topologies

COMMAND = get_command(app)


@functools.cache
def source_strings() -> str:
    """Returns all string constants of zpala, one per line. The parser joins strings that are split over lines."""
    trees = [ast.parse(path.read_text(encoding="utf-8")) for path in (ROOT / "zpala").rglob("*.py")]
    constants = [node.value for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Constant)]
    return "\n".join(constant for constant in constants if isinstance(constant, str))


@pytest.mark.parametrize("name", PAGES)
def test_links_lead_somewhere(name: str) -> None:
    for link in re.findall(r'(?:\]\(|<img src=")([^)"\s]+)[)"]', PAGES[name]):
        if link.startswith("https://"):
            continue
        file, _, anchor = link.partition("#")
        target = (ROOT / name).parent / file if file else ROOT / name
        assert target.exists(), link
        if anchor:
            assert anchor in anchors(target.read_text(encoding="utf-8")), link


@pytest.mark.parametrize("name", [name for name, text in PAGES.items() if commands(text)])
def test_commands_exist(name: str) -> None:
    """Options and arguments are parsed as by the command line; nothing runs. N stands for a number."""
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    for line in commands(PAGES[name]):
        program, *words = shlex.split(re.sub(r"\bN\b", "1", line.partition(" > ")[0]))
        if program == "make":
            assert re.search(rf"^{words[0]}:", makefile, re.MULTILINE), line
        elif program == "python":
            assert importlib.util.find_spec(words[1]), line
        else:
            parse(words, line)


def parse(words: list[str], line: str) -> None:
    command: Any = COMMAND
    while words and hasattr(command, "commands"):
        assert words[0] in command.commands, line
        command = command.commands[words.pop(0)]
    if words and words != ["--help"]:
        command.make_context(line, words)


@pytest.mark.parametrize("name", GENERATORS)
def test_generated_tables_are_up_to_date(name: str) -> None:
    assert MANUAL[name] == page(name), "run: python -m tests.pages.reference"


def test_the_home_page_lists_every_page() -> None:
    assert not [name for name in MANUAL if name != "README.md" and f"]({name})" not in MANUAL["README.md"]]


def test_the_tests_that_the_papers_name_exist() -> None:
    links = re.findall(r"\[(test_\w+)\]\((.+?)\)", MANUAL["concepts/architecture.md"])
    assert links
    for name, file in links:
        assert f"def {name}(" in (DOCS / "concepts" / file).read_text(encoding="utf-8"), name


def test_the_reference_has_every_public_name() -> None:
    names = re.findall(r"^::: zpala\.(\w+)$", "".join(MANUAL.values()), re.MULTILINE)
    assert sorted([*names, "__version__"]) == sorted(zpala.__all__)


@pytest.mark.slow
def test_the_messages_of_troubleshooting_are_those_of_the_code() -> None:
    messages = re.findall(r"^> `(.+)`$", MANUAL["troubleshooting.md"], re.MULTILINE)
    parts = [part.strip() for message in messages for part in message.split("…")]
    assert parts
    assert not [part for part in parts if part not in source_strings()]


def test_the_pages_that_the_code_names_exist() -> None:
    files = [*(ROOT / "zpala").rglob("*.py"), *(ROOT / "zpala").rglob("*.toml"), *DOCS.parent.glob("*.*")]
    names = {name for file in files for name in re.findall(r"\bexamples/[\w/-]+\.md", file.read_text(encoding="utf-8"))}
    assert not names - PAGES.keys()


def test_the_metrics_are_those_of_the_code() -> None:
    pattern = r"(?:charts|gossip|system|eval)/\w+"
    in_code = set(re.findall(rf"^{pattern}$", source_strings(), re.MULTILINE))
    assert set(re.findall(rf"`({pattern})`", MANUAL["reference/metrics.md"])) == in_code
    assert set(re.findall(rf"`({pattern})`", "".join(MANUAL.values()))) == in_code
    statistics = re.findall(r"`losses/(\w+)`", "".join(MANUAL.values()))
    assert not set(statistics) - set(source_strings().splitlines())


def test_all_presets_and_topologies_are_described() -> None:
    assert not [name for name in preset_names() if f"`{name}`" not in MANUAL["reference/presets.md"]]
    assert not [name for name in shipped_topologies() if f"`{name}`" not in MANUAL["guides/topologies.md"]]


def test_the_run_file_loads(tmp_path: Path) -> None:
    path = tmp_path / "run.toml"
    path.write_text(blocks(MANUAL["guides/run-files.md"], "toml")[0])
    config = load_config(path, {})
    assert (config.preset, config.environment.id, config.run.total_env_steps) == ("pala", "ALE/Pong-v5", 4_000_000)


def test_the_settings_of_the_zoo_are_those_of_the_preset(tmp_path: Path) -> None:
    path = tmp_path / "zoo.toml"
    path.write_text(blocks(MANUAL["start/stable-baselines3.md"], "toml")[0])
    preset = load_config(None, {"preset": "ppo-cartpole"})
    assert load_config(path, {}).algorithm.model_dump() == preset.algorithm.model_dump()


def test_the_hosts_files_parse() -> None:
    hosts = parse_hosts(blocks(MANUAL["reference/hosts-file.md"])[0], "hosts-file.md")
    oak = [(f"oak:{port}", port) for port in range(5670, 5678)]
    assert [(host.name, host.port) for host in hosts] == [("10.0.0.11:5670", 5670), ("gpu1", 5670), ("v6", 5670), *oak]
    assert len(parse_hosts(blocks(MANUAL["start/several-machines.md"], "text")[0], "several-machines.md")) == 3
    keyed = parse_hosts(blocks(MANUAL["reference/hosts-file.md"])[1], "hosts-file.md")
    assert len(keyed) == 2
    assert keyed.keyed


@pytest.mark.slow
def test_the_networks_have_the_sizes_that_are_given() -> None:
    rows = dict(
        re.findall(r"^\| `(\w+_\w+)` \| .* \| (\d[\d,]{4,}) \|$", MANUAL["reference/networks.md"], re.MULTILINE)
    )
    spec = environment_spec("pong")
    assert set(rows) == set(NETWORK_NAMES) - {"auto", "mlp"}
    for name, parameters in rows.items():
        network = network_of(spec, name=name)
        assert f"{sum(parameter.numel() for parameter in network.parameters()):,}" == parameters


@pytest.mark.parametrize("name", ["cartpole", "pong", "breakout"])
def test_the_examples_are_valid_run_files(name: str) -> None:
    config = load_config(ROOT / "examples" / f"{name}.toml", {})
    assert config.preset in preset_names()


def test_the_guide_gives_the_equivalent_of_a_run_file() -> None:
    (command,) = [line for line in commands(MANUAL["guides/run-files.md"]) if "repeat_action_probability" in line]
    shown = [
        CliRunner().invoke(app, ["config", "show", *words])
        for words in (command.split()[2:], [str(ROOT / "examples/breakout.toml")])
    ]
    assert [result.exit_code for result in shown] == [0, 0]
    from_options, from_file = (tomllib.loads(result.stdout) for result in shown)
    assert from_options == from_file


def test_the_extra_ray_has_the_commands_of_its_guide() -> None:
    """Without its own extra ``default``, Ray refuses ``ray job submit``."""
    assert "ray job submit" in (ROOT / "examples/docs/guides/ray.md").read_text()
    (requirement,) = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["ray"]
    assert requirement.startswith("ray[default]")


def test_constraints_cover_the_direct_dependencies() -> None:
    file = tomllib.loads((ROOT / "pyproject.toml").read_text())
    lists = [
        file["project"]["dependencies"],
        *file["project"]["optional-dependencies"].values(),
        *file["dependency-groups"].values(),
    ]
    requirements = [entry for entries in lists for entry in entries if isinstance(entry, str)]
    pinned = set(re.findall(r"(?m)^([\w-]+)\S*[=<]=", (ROOT / "constraints.txt").read_text()))
    for requirement in requirements:
        name, bound = re.fullmatch(r"([A-Za-z0-9-]+)(?:\[[\w-]+\])?(.*)", requirement).groups()  # type: ignore[union-attr]
        assert name.lower() in pinned
        upper = r",<[0-9.]+" if name == "ale-py" else ""  # Its releases can change the scores of games.
        assert re.fullmatch(r">=[0-9.]+" + upper, bound), f"{requirement}: a lower bound only"
