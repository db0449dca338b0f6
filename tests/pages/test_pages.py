"""The Markdown pages are correct: links, commands, exit statuses, presets, run files and settings."""

from __future__ import annotations

import importlib.util
import re
import shlex
import tomllib
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from tests.pages.settings_page import page
from zpala.cli.commands import app
from zpala.config.precedence import load_config
from zpala.config.sections import NETWORK_NAMES
from zpala.config.toml_files import preset_names
from zpala.errors import ExitCode
from zpala.gossip.hosts import parse_hosts
from zpala.network.topology_files import shipped_topologies
from zpala.rl.environments.make import environment_spec
from zpala.rl.models.networks import build_network

ROOT = Path(__file__).resolve().parents[2]
PAGES = {
    str(path.relative_to(ROOT)): path.read_text(encoding="utf-8")
    for path in sorted(
        [*ROOT.glob("*.md"), *(path for folder in ("examples", "tests", "topologies", "zpala") for path in (ROOT / folder).rglob("*.md"))]
    )
}
RUNNING = PAGES["examples/README.md"]
COMMAND = get_command(app)


def block(text: str, after: str) -> str:
    """The first fenced block after ``after``."""
    found = re.search(r"```\w*\n(.*?)```", text[text.index(after) :], re.DOTALL)
    assert found is not None
    return found[1]


def commands(page: str) -> list[str]:
    """The command lines in a page's blocks and in its running text, without comments."""
    blocks = [text for language, text in re.findall(r"^```(\w*)\n(.*?)^```", page, re.DOTALL | re.MULTILINE) if not language]
    lines = [line.removeprefix("$ ") for block in blocks for line in block.splitlines()]
    spans = [" ".join(span.split()) for span in re.findall(r"`([^`]+)`", re.sub(r"^```.*?^```", "", page, flags=re.DOTALL | re.MULTILINE))]
    return [line.partition("  #")[0].strip() for line in (*lines, *spans) if re.match(r"(zpala|make|python -m) ", line)]


def anchors(page: str) -> set[str]:
    """The names by which the code host links to headings."""
    headings = re.findall(r"^#+ (.+)$", re.sub(r"^```.*?^```", "", page, flags=re.DOTALL | re.MULTILINE), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("name", PAGES)
def test_links_lead_somewhere(name: str) -> None:
    for link in re.findall(r"\]\(([^)\s]+)\)", PAGES[name]):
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
        program, *words = shlex.split(re.sub(r"\bN\b", "1", line))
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


def test_the_exit_statuses_are_those_of_the_code() -> None:
    rows = re.findall(r"^\| (\d+) \| ([^|]+) \|$", RUNNING, re.MULTILINE)
    assert {int(status): meaning for status, meaning in rows} == {int(code): code.meaning for code in ExitCode}


def test_the_metrics_exist() -> None:
    source = (ROOT / "zpala" / "node" / "metrics.py").read_text(encoding="utf-8")
    names = re.findall(r"`((?:charts|gossip)/\w+)`", "".join(PAGES.values()))
    assert not [name for name in names if f'"{name}"' not in source]


def test_all_presets_and_topologies_are_described() -> None:
    assert not [name for name in preset_names() if f"`{name}`" not in RUNNING]
    assert not [name for name in shipped_topologies() if f"`{name}`" not in PAGES["topologies/README.md"]]


def test_the_reference_of_settings_is_up_to_date() -> None:
    assert PAGES["examples/settings.md"] == page(), "run: python -m tests.pages.settings_page > examples/settings.md"


def test_the_run_file_loads(tmp_path: Path) -> None:
    path = tmp_path / "run.toml"
    path.write_text(block(RUNNING, "## Run files"))
    config = load_config(path, {}, {})
    assert (config.preset, config.environment.id, config.run.total_env_steps) == ("pala", "ALE/Pong-v5", 4_000_000)


def test_the_hosts_files_parse() -> None:
    hosts = parse_hosts(block(RUNNING, "### hosts.txt"), "README.md")
    assert [(host.name, host.port) for host in hosts] == [("10.0.0.11:5670", 5670), ("gpu1", 5670), ("v6", 5670)]
    keyed = parse_hosts(block(RUNNING, "Add each node's public key"), "README.md")
    assert len(keyed) == 2
    assert keyed.keyed


def test_the_environment_of_the_page_can_be_used(tmp_path: Path) -> None:
    file = tmp_path / "corridor_of_the_page.py"
    file.write_text(block(PAGES["zpala/rl/README.md"], "### Your own environment"))
    assert environment_spec(f"{file}:make").actions.describe() == "discrete 2"


def test_the_networks_have_the_sizes_that_are_given() -> None:
    rows = dict(re.findall(r"^\| `(\w+_\w+)` \| .* \| (\d[\d,]{4,}) \|$", PAGES["zpala/rl/README.md"], re.MULTILINE))
    spec = environment_spec("pong")
    assert set(rows) == set(NETWORK_NAMES) - {"auto", "mlp"}
    for name, parameters in rows.items():
        network = build_network(spec, name, (), "relu", False, 1)
        assert f"{sum(parameter.numel() for parameter in network.parameters()):,}" == parameters


@pytest.mark.parametrize("name", ["cartpole", "pong", "breakout"])
def test_the_examples_are_valid_run_files(name: str) -> None:
    config = load_config(ROOT / "examples" / f"{name}.toml", {}, {})
    assert config.preset in preset_names()


def test_constraints_cover_the_direct_dependencies() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    requirements = [*project["dependencies"], *(entry for extra in project["optional-dependencies"].values() for entry in extra)]
    pinned = {line.partition("==")[0].lower() for line in (ROOT / "constraints.txt").read_text().splitlines() if "==" in line}
    for requirement in requirements:
        name, bound = re.fullmatch(r"([A-Za-z0-9-]+)(?:\[\w+\])?(.*)", requirement).groups()  # type: ignore[union-attr]
        assert name.lower() in pinned
        assert re.fullmatch(r">=[0-9.]+", bound), f"{requirement}: a lower bound only"
