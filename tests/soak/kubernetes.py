"""Follows the guide to Kubernetes on a real cluster with one machine. Takes five minutes; run by hand.

    python -m tests.soak.kubernetes

It needs root, and says which programs are missing. Three nodes train on an environment of two files, with the manifests
of examples/kubernetes. The test checks these conditions:

* A deleted pod and a killed one are replaced, and join the same run. The third node goes on.
* A pod with another token is refused, and trains nothing.
* After a stop, the same ``kubectl apply`` continues the run, with another budget and one more node.
* Both Jobs complete, although one pod is still starting when the run ends. A pod that comes even later trains
  nothing.
* The fetched model has learned the task, and its curve can be plotted.
* The token is in no log, command line or fetched file.

``kubernetes_images.py`` says how the image differs from a user's. A second machine and GPUs are not tested.
"""

import argparse
import json
import re
import shutil
import sys
import tempfile
import textwrap
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from tests.pages.markdown import MANUAL, ROOT, blocks
from tests.soak import kubernetes_images
from tests.soak.kubernetes_cluster import KubernetesCluster, obstacle
from tests.waiting import wait_until
from zpala.errors import ExitCode
from zpala.runs.checkpoints import newest_state

GUIDE_LINES = [line for block in blocks(MANUAL["guides/kubernetes.md"]) for line in block.splitlines()]
POLL_S = 5.0  # Each look starts kubectl, and some start zpala status.
ENDLESS = 10**9
MORE_ENV_STEPS = 4000
GOOD_RETURN = 9.0  # Random actions get 5, and the best ones 10.

ENVIRONMENT = """
import socket
import time

import gymnasium
import numpy as np

from rules import EPISODE_STEPS, reward

if socket.gethostname() == "zpala-peers-2":
    print("this pod is late", flush=True)
    time.sleep(3600)


class Cue(gymnasium.Env):
    observation_space = gymnasium.spaces.Box(-1, 1, (1,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return self.observe(), {}

    def step(self, action):
        time.sleep(0.02)
        earned = reward(self.cue, action)
        return self.observe(), earned, False, False, {}

    def observe(self):
        self.cue = self.np_random.choice([-1, 1])
        return np.array([self.cue], np.float32)


def make():
    return gymnasium.wrappers.TimeLimit(Cue(), EPISODE_STEPS)
"""
RULES = """
EPISODE_STEPS = 10


def reward(cue, action):
    return float(action == (cue > 0))
"""
RUN_FILE = f"""
[environment]
id = "env.py:make"
num_envs = 2

[algorithm]
name = "a2c"
num_steps = 16
gamma = 0.5
lr = 4e-3

[run]
total_env_steps = {ENDLESS}

[gossip]
wait_for = 3
start_timeout_s = 600.0
dead_s = 20.0
"""


class Play:
    """A user's folder with code and manifests, and the steps of the test."""

    def __init__(self, cluster: KubernetesCluster, folder: Path) -> None:
        self._cluster = cluster
        self._folder = folder
        self._began = time.monotonic()
        self._logs: list[str] = []

    def play(self) -> None:
        self._start()
        run_id = self._wait_for_averaging()
        self._follow_guide("./control.sh status")
        self._follow_guide("./control.sh results")
        assert (self._folder / "runs/latest/nodes/zpala-0/log.txt").stat().st_size
        self._replace_pods(run_id)
        self._refuse_stranger()
        env_steps = self._stop()
        self._finish(env_steps + MORE_ENV_STEPS)
        self._refuse_second_run()
        self._evaluate()
        self._search_for_token()
        self._say("all checks have passed")

    # ---- the steps -------------------------------------------------------------------------------

    def _start(self) -> None:
        shutil.copytree(ROOT / "examples/kubernetes", self._folder)
        for name, text in {"env.py": ENVIRONMENT, "rules.py": RULES, "run.toml": RUN_FILE}.items():
            (self._folder / name).write_text(text)
        self._edit("kustomization.yaml", "registry.example.com/zpala", kubernetes_images.IMAGE)
        self._edit("kustomization.yaml", '"1"', kubernetes_images.TAG)
        self._edit("kustomization.yaml", "env.py]", "env.py, rules.py]")
        self._edit("kustomization.yaml", "peers=3", "peers=2")
        self._edit("node.yaml", "cpu: 2", "cpu: 0.5")  # Four pods then fit on two cores.
        self._edit("node.yaml", "memory: 4Gi", "memory: 2Gi")
        self._run("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
        self._follow_guide("zpala token | kubectl create secret generic zpala --from-file=token=/dev/stdin")
        self._follow_guide("kubectl apply -k .")

    def _replace_pods(self, run_id: str) -> None:
        before = self._running_pods()
        probe = before["zpala-0"]["spec"]["containers"][0]["livenessProbe"]["httpGet"]
        pod_url = f"/api/v1/namespaces/default/pods/{name_of(before['zpala-0'])}:{probe['port']}"
        assert self._run(f"kubectl get --raw {pod_url}/proxy{probe['path']}") == "ok\n"
        self._keep_logs()
        self._say("deleting the pod of the first node, and killing the process of zpala-peers-0")
        container = before["zpala-peers-0"]["status"]["containerStatuses"][0]["containerID"]
        self._run(f"ctr task kill --signal SIGKILL {container.removeprefix('containerd://')}")
        self._run(f"kubectl delete pod {name_of(before['zpala-0'])}")
        assert self._wait_for_averaging() == run_id, "the new pods have started another run"
        after = self._running_pods()
        replaced = sorted(node for node in before if name_of(after[node]) != name_of(before[node]))
        assert replaced == ["zpala-0", "zpala-peers-0"], replaced
        self._expect_in_log(name_of(after["zpala-0"]), "resuming from ", f"joining run {run_id}")
        self._follow_guide("./control.sh status")

    def _refuse_stranger(self) -> None:
        self._say("starting a peer with another token")
        self._run("zpala token | kubectl create secret generic other --from-file=token=/dev/stdin")
        self._run_failing_peer("stranger", "other", "same token")

    def _refuse_second_run(self) -> None:
        self._say("starting a peer after the end of the run")
        self._run_failing_peer("latecomer", "zpala", "found neither a run nor the first node")

    def _stop(self) -> int:
        """Stops the run, and returns its env_steps."""
        self._keep_logs()
        self._follow_guide("./control.sh stop")
        assert not self._get("pods --selector app=zpala")["items"], "a pod has outlived the stop"
        self._follow_guide("./control.sh results")
        state = newest_state(self._folder / "runs/latest/nodes/zpala-0")
        assert state is not None
        assert state.finish_reason == "signal", state
        self._say(f"the stop has left a checkpoint at {state.cluster_env_steps:,} env_steps")
        return state.cluster_env_steps

    def _finish(self, budget: int) -> None:
        self._say(f"continuing to {budget:,} env_steps, with a fourth node that never gets ready")
        self._edit("run.toml", str(ENDLESS), str(budget))
        self._edit("kustomization.yaml", "peers=2", "peers=3")
        self._follow_guide("kubectl apply -k .")
        late = wait_until(lambda: self._running_pods().get("zpala-peers-2"))
        wait_until(lambda: "this pod is late" in self._run(f"sleep {POLL_S}; kubectl logs {name_of(late)}"))
        self._run("kubectl wait jobs --all --for condition=Complete --timeout 9m")
        assert not self._running_pods()
        self._expect_in_log("job/zpala", "resuming from ", "averaged with 2/2 peers", r"ended \(budget\)")
        self._follow_guide("./control.sh status")

    def _evaluate(self) -> None:
        self._follow_guide("./control.sh results")
        self._follow_guide("zpala plot runs/latest --out curves.png")
        assert (self._folder / "curves.png").stat().st_size
        evaluation = json.loads(self._run("zpala eval runs/latest --trust --episodes 10 --json 2>/dev/null"))
        score = evaluation["scores"][0]
        self._say(f"zpala eval: the model of {score['node']} has a mean return of {score['mean']:.1f}; the best is 10")
        assert score["mean"] >= GOOD_RETURN

    def _search_for_token(self) -> None:
        token = self._run("kubectl get secret zpala --output jsonpath={.data.token} | base64 -d").strip()
        self._keep_logs()
        files = [path.read_bytes() for path in self._folder.rglob("*") if path.is_file()]
        assert not any(token in log for log in self._logs)
        assert not any(token.encode() in content for content in files)
        self._say(f"the token is in no log or command line, and in none of {len(files)} files")

    # ---- tools -----------------------------------------------------------------------------------

    def _wait_for_averaging(self) -> str:
        """Waits until each of three nodes has averaged with both others, and returns the id of their run."""

        def run_id() -> str | None:
            if len(pods := self._running_pods()) < 3:
                return None
            pod = name_of(pods["zpala-peers-1"])
            done = self._cluster.attempt(f"kubectl exec {pod} -- zpala status --json 2>/dev/null")
            if done.returncode:
                return None
            nodes = json.loads(done.stdout)["nodes"]
            if any(sum(peer["averaged"] for peer in node["peers"]) < 2 for node in nodes):
                return None
            (only,) = {node["run"] for node in nodes}
            return str(only)

        found = wait_until(run_id)
        self._say(f"three nodes average in run {found}")
        return found

    def _run_failing_peer(self, name: str, secret: str, reason: str) -> None:
        """Runs a copy of a peer's pod with the token of ``secret``. It must give up for ``reason``, untrained."""
        spec = self._get("job/zpala-peers")["spec"]["template"]["spec"]
        (container,) = spec["containers"]
        container["args"] += ["--name=zpala-peers-0", "--set=gossip.start_timeout_s=15"]
        (variable,) = (entry for entry in container["env"] if entry["name"] == "ZPALA_TOKEN")
        variable["valueFrom"]["secretKeyRef"]["name"] = secret
        self._cluster.create("Pod", name, spec)
        self._run(f"kubectl wait pod/{name} --for jsonpath={{.status.phase}}=Failed --timeout 9m")
        self._expect_in_log(name, reason, "checkpoint none")
        (status,) = self._get(f"pod/{name}")["status"]["containerStatuses"]
        assert status["state"]["terminated"]["exitCode"] == ExitCode.NETWORK, status

    def _running_pods(self) -> dict[str, Any]:
        """Returns the running pods by the names of their nodes, after a pause."""
        time.sleep(POLL_S)
        pods = self._get("pods --selector app=zpala --field-selector status.phase=Running")["items"]
        return {pod["spec"]["hostname"]: pod for pod in pods}

    def _keep_logs(self) -> None:
        """Remembers the pods' logs and descriptions, and the command lines of the machine, before the pods end."""
        self._logs.append(self._run("kubectl logs --selector app=zpala --tail -1; kubectl describe jobs,pods"))
        self._logs.append(self._cluster.attempt("cat /proc/[0-9]*/cmdline").stdout)

    def _expect_in_log(self, pod: str, *patterns: str) -> None:
        log = self._run(f"kubectl logs {pod}")
        self._logs.append(log)
        for pattern in patterns:
            match = re.search(f"^.*{pattern}.*$", log, re.MULTILINE)
            assert match, f"{pod} has not logged {pattern!r}:\n{log}"
            print(f"        {pod}: {match[0]}", flush=True)

    def _follow_guide(self, line: str) -> None:
        assert line in GUIDE_LINES, f"the guide has no command {line!r}"
        self._say(f"$ {line}")
        self._logs.append(self._run(line))
        print(textwrap.indent(self._logs[-1].rstrip(), " " * 8), flush=True)

    def _edit(self, name: str, old: str, new: str) -> None:
        text = (self._folder / name).read_text()
        assert text.count(old) == 1, f"{name} has no single {old!r}"
        (self._folder / name).write_text(text.replace(old, new))

    def _get(self, objects: str) -> Any:
        return json.loads(self._run(f"kubectl get {objects} --output json"))

    def _run(self, line: str) -> str:
        return self._cluster.run(f"PATH={Path(sys.executable).parent}:$PATH; {line}", cwd=self._folder)

    def _say(self, text: str) -> None:
        print(f"{time.monotonic() - self._began:4.0f} s  {text}", flush=True)


def name_of(pod: Any) -> str:
    return str(pod["metadata"]["name"])


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    if (problem := obstacle()) is not None:
        sys.exit(f"tests.soak.kubernetes: this machine can't run Kubernetes.\n{problem}")
    with tempfile.TemporaryDirectory(prefix="zpala-soak-") as name, ExitStack() as stack:
        folder = Path(name)
        print("building the image", flush=True)
        images = kubernetes_images.build_images(folder / "images")
        print("starting Kubernetes", flush=True)
        cluster = KubernetesCluster(folder / "cluster", images, kubernetes_images.mounts(), stack)
        print(cluster.run("kubectl get nodes"), flush=True)
        try:
            Play(cluster, folder / "project").play()
        except BaseException:
            with suppress(AssertionError):  # The cluster itself may have failed.
                print(cluster.attempt("kubectl get events; kubectl logs -l app=zpala --prefix --tail 30").stdout)
            raise


if __name__ == "__main__":
    main()
