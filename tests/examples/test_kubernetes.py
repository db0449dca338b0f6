"""The parts of examples/kubernetes fit each other and zpala. ``tests.soak.kubernetes`` applies them to a cluster."""

import os
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.pages.markdown import MANUAL, ROOT, blocks
from tests.waiting import LIMIT_S
from zpala.cli.commands import app
from zpala.config.sections import Config
from zpala.errors import ExitCode
from zpala.node import start
from zpala.transport.peers_option import read_hosts

FOLDER = ROOT / "examples/kubernetes"
KUSTOMIZATION = yaml.safe_load((FOLDER / "kustomization.yaml").read_text())
COMMON = yaml.safe_load((FOLDER / "node.yaml").read_text())["spec"]
(CONTAINER,) = COMMON["template"]["spec"]["containers"]
RESOURCES = {
    (document["kind"], document["metadata"]["name"]): document["spec"]
    for document in yaml.safe_load_all((FOLDER / "resources.yaml").read_text())
}


def run_start_script(folder: Path, peers: int, arguments: list[str]) -> list[str]:
    """Runs the container's script in ``folder``, and returns the arguments that it would pass to zpala."""
    (folder / "code").mkdir()
    (folder / "code/run.toml").write_text(blocks(MANUAL["guides/kubernetes.md"], "toml")[0])
    (folder / "code/env.py").write_text("from gymnasium.envs.classic_control import CartPoleEnv as make\n")
    command = [word.replace("/code", "code").replace("exec zpala", "echo") for word in CONTAINER["command"]]
    variables = {**os.environ, "PEERS": str(peers)}
    output = subprocess.check_output([*command, *arguments], cwd=folder, env=variables, text=True, timeout=LIMIT_S)
    return output.split()


@pytest.mark.parametrize("peers", [1, 11])
def test_the_hosts_file_has_the_address_of_each_pod_and_no_other(tmp_path: Path, peers: int) -> None:
    run_start_script(tmp_path, peers, [])
    _, hosts = read_hosts(tmp_path / "hosts.txt")
    first_job, peers_job = (name for kind, name in RESOURCES if kind == "Job")
    service = COMMON["template"]["spec"]["subdomain"]
    (port,) = RESOURCES["Service", service]["ports"]
    pods = [f"{first_job}-0", *(f"{peers_job}-{index}" for index in range(peers))]
    assert [host.host_port for host in hosts] == [f"{pod}.{service}:{port['port']}" for pod in pods]
    assert RESOURCES["Service", service]["selector"] == COMMON["template"]["metadata"]["labels"]


def test_zpala_accepts_the_command_of_a_peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    configs: list[Config] = []

    def start_node(config: Config, **options: Any) -> int:
        configs.append(config)
        return 0

    (container,) = RESOURCES["Job", "zpala-peers"]["template"]["spec"]["containers"]
    arguments = run_start_script(tmp_path, 1, container["args"])
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(start, "start_node", start_node)
    for variable in CONTAINER["env"]:
        if "value" in variable:
            monkeypatch.setenv(variable["name"], variable["value"])
    app(arguments, standalone_mode=False)
    (config,) = configs
    assert config.gossip.require_first_node
    assert config.node.probe_port == CONTAINER["livenessProbe"]["httpGet"]["port"]
    (volume,) = (mount["mountPath"] for mount in CONTAINER["volumeMounts"] if mount["name"] == "runs")
    assert config.run.directory is not None
    assert config.run.directory.is_relative_to(volume)
    assert f"-C {config.run.directory} " in (FOLDER / "control.sh").read_text()


def test_one_number_sets_the_size_of_the_job_and_of_the_hosts_file() -> None:
    (replacement,) = KUSTOMIZATION["replacements"]
    (target,) = replacement["targets"]
    (source,) = (entry["valueFrom"]["configMapKeyRef"] for entry in CONTAINER["env"] if entry["name"] == "PEERS")
    assert replacement["source"] == {"kind": "ConfigMap", "name": source["name"], "fieldPath": f"data.{source['key']}"}
    assert (target["select"]["kind"], target["select"]["name"]) in RESOURCES
    assert target["fieldPaths"] == ["spec.completions", "spec.parallelism"]
    (generator,) = (entry for entry in KUSTOMIZATION["configMapGenerator"] if entry["name"] == source["name"])
    assert re.fullmatch(rf"{source['key']}=\d+", *generator["literals"])


def test_the_failure_policy_uses_the_exit_statuses_of_zpala() -> None:
    rules = [rule for rule in COMMON["podFailurePolicy"]["rules"] if "onExitCodes" in rule]
    assert {rule["action"]: rule["onExitCodes"]["values"] for rule in rules} == {
        "Ignore": [ExitCode.STOPPED],
        "FailIndex": [ExitCode.USAGE, ExitCode.NETWORK, ExitCode.OUTVOTED],
        "FailJob": [ExitCode.TARGET_MISSED],
    }
