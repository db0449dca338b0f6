"""``zpala launch --slurm`` and ``--peers slurm:`` on a real Slurm, as a user who isn't root."""

import json
import re
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from tests.cluster.slurm import mpi_solver
from tests.cluster.slurm.cluster import ROOT, SlurmCluster, obstacle
from tests.end_to_end import test_controller
from tests.environments import tank
from tests.waiting import wait_until
from zpala.errors import ExitCode
from zpala.runs.checkpoints import newest_state

OBSTACLE = obstacle()
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(OBSTACLE is not None, reason=str(OBSTACLE)),
]

ENVIRONMENT = """
import os, pathlib, signal, time
import gymnasium
import helper

def make(dies=()):
    if os.uname().nodename in dies:
        os.kill(os.getpid(), signal.SIGKILL)
    assert pathlib.Path(__file__).with_name("roads.xml").exists() and os.path.exists("roads.xml")
    helper.start_solver()
    return gymnasium.wrappers.TransformReward(gymnasium.make("CartPole-v1"), lambda reward: time.sleep(0.01) or reward)
"""
HELPER = "def start_solver():\n    pass\n"
AT_MOST_FIVE_JOBS = """#!/bin/bash
[ "$(squeue --noheader --me | wc -l)" -lt 5 ] && exec /usr/bin/sbatch "$@"
echo "sbatch: error: QOSMaxSubmitJobPerUserLimit" >&2; exit 1
"""
ANSWERS_ONCE = """#!/bin/bash
mkdir has-answered 2>/dev/null && exec /usr/bin/squeue "$@"
echo "squeue: error: Socket timed out on send/recv operation" >&2; exit 1
"""
# As in Apptainer, whose image is unmounted by the same signal, this Python doesn't survive Slurm's SIGTERM.
LOSES_ITS_IMAGE = f"""\
{sys.executable} "$@" <&0 &
trap 'kill -BUS $!' TERM
while kill -0 $!; do sleep 0.01; done 2>/dev/null
trap '' TERM
wait $!
status=$?
echo "Python has died of SIG$(kill -l $status)" >&2
exit $status
"""
NEEDS_LICENCE = """
import os
def start_solver():
    assert os.path.exists("licence-7")
    assert os.uname().nodename == "login" or os.environ["SEAT"] == "7"
"""
SMALL = "--env env.py:make --workers 0 --num-envs 2 --set run.log_interval_s=1"


@pytest.fixture(scope="module")
def started() -> Iterator[SlurmCluster]:
    with closing(SlurmCluster()) as cluster:
        yield cluster


@pytest.fixture
def cluster(started: SlurmCluster) -> Iterator[SlurmCluster]:
    started.run("scancel --me")
    wait_until(lambda: not started.jobs())
    shutil.rmtree(started.home / "runs", ignore_errors=True)
    for name, text in {"env.py": ENVIRONMENT, "helper.py": HELPER, "roads.xml": ""}.items():
        (started.home / name).write_text(text)
    yield started
    print(
        started.run("squeue --states all; tail -n 20 runs/latest/slurm/*.out runs/latest/nodes/*/log.txt || true")
    )  # shown after a failure


def wait_for_line(file: Path, pattern: str, count: int = 1) -> list[str]:
    """Returns the matches of ``pattern`` in a growing ``file``, once there are ``count``."""

    def matches() -> list[str]:
        found = re.findall(pattern, file.read_text()) if file.exists() else []
        return found if len(found) >= count else []

    return wait_until(matches)


def test_a_run_outlives_its_jobs_and_belongs_to_its_owner(cluster: SlurmCluster) -> None:
    run = cluster.home / "runs/a"
    launch = f"zpala launch {SMALL} --run-dir runs/a --slurm '-p spare -x node[3-4] -c 4 -t 20'"
    cluster.run(f"{launch} -n 3 --detach")
    (cluster.home / "helper.py").write_text("raise SystemExit('the edited code runs')")
    wait_for_line(run / "nodes/n1/metrics.jsonl", '"gossip/averaged": ?1')
    wait_until(
        lambda: re.search(
            r"n1 +running +\d+ +node[12] .* 1/1 peers\s+n2 +queued \(\w+", cluster.run("zpala status runs/a")
        )
    )

    # Another member of the group can read the run, but neither joins nor stops it.
    assert "belongs to another user" in cluster.run(
        "zpala node --peers dir:runs/a", user="eve", status=ExitCode.NETWORK
    )
    assert "refused" in cluster.run("zpala stop runs/a", user="eve", status=ExitCode.NETWORK)
    assert cluster.run("find runs/a/ -writable", user="eve") == ""
    assert [state for _, state, _ in cluster.jobs().values()].count("RUNNING") == 2

    # A node that is killed comes back in its job.
    cluster.send("zpala node .* --name n1$", signal.SIGKILL)
    assert len(set(wait_for_line(run / "slurm/n1.out", r"job (\d+) starts the node", 2))) == 1
    wait_for_line(run / "nodes/n0/log.txt", "n1 has restarted")

    # A job that is cancelled stays so. One that is preempted comes back, although its partition cancels it.
    jobs = cluster.jobs()
    (cluster.home / "helper.py").unlink()
    cluster.run(f"scancel {jobs['s1-n2'][0]} {jobs['s1-n1'][0]}")
    cluster.run(f"sbatch -p urgent -w {jobs['s1-n0'][2]} -c 4 -o /dev/null --wrap true", user="eve")
    wait_for_line(run / "slurm/n0.out", "DUE TO PREEMPTION")
    wait_for_line(run / "slurm/n0.out", "starts the node", 2)
    (cluster.home / "helper.py").write_text(HELPER)
    wait_for_line(run / "nodes/n0/log.txt", "resuming from")
    assert cluster.jobs().keys() == {"s1-n0"}

    # The same command returns to the run, with another number of nodes. Ctrl-C stops it.
    watcher = cluster.start(f"exec {launch} -n 2")
    watcher.wait_for("continuing this run")
    watcher.wait_for("1/1 peers")
    assert cluster.jobs()["s1-n0"][0] == jobs["s1-n0"][0]
    cluster.send("zpala launch", signal.SIGINT)
    watcher.wait_for("stopped by Ctrl-C")
    assert watcher.end() == ExitCode.INTERRUPTED
    wait_until(lambda: not cluster.jobs())

    # The end of the run cancels the jobs that wait, although nobody watches.
    budget = 1000 + max(state.cluster_env_steps for state in map(newest_state, run.glob("nodes/*")) if state)
    cluster.run(f"zpala launch runs/a --resume -n 4 --total-env-steps {budget} --detach")
    wait_until(lambda: not cluster.jobs())
    assert not (run / "nodes/n3").exists()
    spent = max(state.cluster_env_steps for state in map(newest_state, run.glob("nodes/*")) if state)
    assert budget <= spent < budget + 500
    assert "finished: budget spent" in cluster.run("zpala launch runs/a --resume")
    assert not cluster.jobs()


@pytest.mark.exhaustive
def test_a_job_stops_its_node_before_the_time_limit_and_comes_back_where_slurm_allows_it(cluster: SlurmCluster) -> None:
    runs = cluster.home / "runs"
    # Like a container, this Python has none of the job's variables, and can't run Slurm's commands.
    (cluster.home / "helper.py").write_text(NEEDS_LICENCE)
    contained = f"--python 'env -i PATH=/nowhere HOME={cluster.home} {sys.executable}' --setup 'touch licence-$SEAT'"
    launch = f"zpala launch {SMALL} --run-dir runs/a -n 1 {contained} --export SEAT=7 --slurm '-t 2' --detach"
    assert "observations float32[4]" in cluster.run(f"SBATCH_EXPORT=NONE TMOUT=5 {launch}")
    (cluster.home / "helper.py").write_text(HELPER)
    # For this job, the controller is busy when the time limit nears.
    (cluster.home / "busy").mkdir()
    (cluster.home / "busy/squeue").write_text(ANSWERS_ONCE)
    (cluster.home / "busy/squeue").chmod(0o755)
    options = "--setup 'PATH=$PWD/busy:$PATH' --slurm '-t 2 --no-requeue'"
    watcher = cluster.start(f"zpala launch {SMALL} --run-dir runs/b --seed 2 -n 1 {options}")
    watcher.wait_for("will not requeue")
    watcher.wait_for("doesn't requeue the job .*repeat the command")
    assert watcher.end() == ExitCode.STOPPED
    assert newest_state(runs / "b/nodes/n0")
    assert (cluster.home / "has-answered").exists()
    wait_for_line(runs / "a/nodes/n0/log.txt", "resuming from .*final")
    assert "TIME LIMIT" not in (runs / "a/slurm/n0.out").read_text()
    assert cluster.run("zpala stop runs/a").endswith("n0: stopped\n")
    wait_until(lambda: not cluster.jobs())


@pytest.mark.exhaustive
def test_seeds_run_side_by_side_and_are_evaluated_together(cluster: SlurmCluster) -> None:
    launch = f"zpala launch {SMALL} --total-env-steps 400 -n 1 --seeds 1,3 --slurm '-Q -o mine.out'"
    assert "ignores -Q, -o in --slurm" in cluster.run(f"{launch} --detach")
    assert cluster.jobs().keys() == {"s1-n0", "s3-n0"}
    assert re.findall(r"^runs/.*__(s\d)__", cluster.run("zpala status env.py runs/* || true"), re.MULTILINE) == [
        "s1",
        "s3",
    ]
    output = cluster.run(launch)
    assert re.search(
        r"seed +env_steps +training return +state\s+1 +4\d\d +[\d.]+ +finished\s+3 +4\d\d +[\d.]+ +finished", output
    )
    runs = output.rpartition("zpala plot ")[2].split()[:2]
    assert sorted(path.name for path in (cluster.home / "runs").iterdir()) == [
        *(Path(run).name for run in runs),
        "latest",
    ]
    assert "None was submitted" in cluster.run(f"{launch.replace('--seeds 1,3', '--seed 4')} --dry-run")
    assert re.search("s4__.* is left out", cluster.run("zpala plot runs/*"))
    first, second, both = json.loads(cluster.run("zpala eval runs/* --episodes 2 --json 2>/dev/null"))["scores"]
    assert (first["node"], second["node"], both["node"]) == ("seed 1", "seed 3", "2 seeds")
    assert both["mean"] == pytest.approx((first["mean"] + second["mean"]) / 2)


@pytest.mark.exhaustive
def test_ctrl_c_stops_all_seeds_and_is_named_for_each(cluster: SlurmCluster) -> None:
    watcher = cluster.start(f"zpala launch {SMALL} -n 1 --seeds 1-2 --run-dir runs/a --slurm ''")
    nodes = [cluster.home / f"runs/a/seed-{seed}/nodes/n0" for seed in (1, 2)]
    for node in nodes:
        wait_for_line(node / "metrics.jsonl", "env_steps")
    cluster.send("zpala launch", signal.SIGINT)
    assert watcher.end() == ExitCode.INTERRUPTED
    assert re.findall(r"seed (\d): stopped by Ctrl-C", watcher.text) == ["1", "2"]
    assert all(map(newest_state, nodes))
    wait_until(lambda: not cluster.jobs())


@pytest.mark.exhaustive
def test_jobs_start_from_a_controller_and_from_earlier_steps(cluster: SlurmCluster) -> None:
    shutil.copy(tank.__file__, cluster.home)
    launch = f"zpala launch {test_controller.OPTIONS} --workers 0 --eval-every 500 --total-env-steps 600"
    assert "controller 2: it returned array([2.])" in cluster.run(
        f"{launch} --controller 2 --slurm '-t 5'", status=ExitCode.USAGE
    )
    assert not cluster.jobs()
    earlier = "zpala launch --env tank.py:Tank --algorithm sac --workers 0 --total-env-steps 64 --run-dir runs/old"
    assert "1 node learns" in cluster.run(earlier), "four would compete for the cores of one machine"
    output = cluster.run(f"{launch} --steps-from runs/old -n 2 --slurm '-t 5'")
    assert "learning also from 64 env_steps" in output
    assert re.search(test_controller.VERDICT, output), output


@pytest.mark.exhaustive
def test_refusals_leave_nothing_behind_and_failures_are_not_requeued_forever(cluster: SlurmCluster) -> None:
    (cluster.home / "bin").mkdir()
    (cluster.home / "bin/sbatch").write_text(
        '#!/bin/bash\n[[ $* == *n4.sh ]] && set -- -p none "$@"\nexec /usr/bin/sbatch "$@"\n'
    )
    (cluster.home / "bin/sbatch").chmod(0o755)
    refused = cluster.run("PATH=$PWD/bin:$PATH zpala launch -n 8 --slurm ''", status=ExitCode.USAGE)
    assert re.search("refused the job of n4.*invalid partition specified: none", refused, re.DOTALL)
    assert cluster.run("squeue --noheader --states CANCELLED --format %o").count("__slurm__001/slurm/n") >= 4
    assert not cluster.jobs()
    (cluster.home / "bin/sbatch").write_text(AT_MOST_FIVE_JOBS)
    refused = cluster.run("PATH=$PWD/bin:$PATH zpala launch -n 4 --seeds 1-2 --slurm ''", status=ExitCode.USAGE)
    assert "room for 5 of the 8 jobs. Use -n 2." in refused
    assert not cluster.jobs()
    refused = cluster.run("PYTHONPROFILEIMPORTTIME=1 zpala launch --slurm '-c 999'", status=ExitCode.USAGE)
    assert re.search("node configuration is not available.*sinfo", refused, re.DOTALL)
    assert "| torch\n" not in refused
    assert not (cluster.home / "runs").exists()

    unshared = cluster.start(f"zpala launch -n 2 --run-dir {cluster.local}/run --slurm ''")
    dying = cluster.start(f"zpala launch {SMALL} --env-arg dies=[node1] -n 1 --slurm '-w node1'")
    unshared.wait_for("must share that directory")
    dying.wait_for("4 starts in a row have added no env_steps.*SIGKILL")
    assert (unshared.end(), dying.end()) == (ExitCode.USAGE, ExitCode.UNEXPECTED)
    wait_until(lambda: not cluster.jobs())


@pytest.mark.exhaustive
def test_a_set_up_that_fails_in_the_job_is_quoted_and_can_be_replaced_by_a_wrapper(cluster: SlurmCluster) -> None:
    launch = f"zpala launch {SMALL} -n 1 --run-dir runs/a --no-preflight --slurm ''"
    output = cluster.run(f"{launch} --setup '. ./missing.sh'", status=ExitCode.USAGE)
    assert re.search("ended before it started the node.*missing.sh: No such file", output)
    assert "prepares its Python" not in output
    assert "keeps the --setup of an earlier command" in cluster.run(f"{launch} --dry-run")

    # Without "exec", bash passes no signal on to Python.
    (cluster.home / "wrapper.sh").write_text(f'{sys.executable} "$@"\nexit\n')
    cluster.run(f"{launch} --setup '' --python 'bash wrapper.sh' --detach")
    wait_for_line(cluster.home / "runs/a/nodes/n0/metrics.jsonl", "env_steps")
    assert cluster.run("zpala stop runs/a").endswith("n0: stopped\n")
    assert newest_state(cluster.home / "runs/a/nodes/n0")
    wait_until(lambda: not cluster.jobs())


@pytest.mark.exhaustive
def test_a_job_whose_python_dies_of_slurms_signal_comes_back_unless_it_is_cancelled(cluster: SlurmCluster) -> None:
    (cluster.home / "container.sh").write_text(LOSES_ITS_IMAGE)
    (cluster.home / "strict.sh").write_text("set -euo posix; trap 'exit 1' ERR; export SLURM_TIME_FORMAT=relative")
    options = "--python 'bash container.sh' --setup '. ./strict.sh' --no-preflight --slurm '-p spare -w node1 -c 4'"
    cluster.run(f"zpala launch {SMALL} -n 1 --run-dir runs/a {options} --detach")
    output = cluster.home / "runs/a/slurm/n0.out"
    wait_for_line(output, "starts the node")
    cluster.run("sbatch -p urgent -w node1 -c 4 -o /dev/null --wrap true", user="eve")
    wait_for_line(output, "(?s)DUE TO PREEMPTION.*died of SIGBUS.*starts the node")
    cluster.run("scancel --me")
    wait_for_line(output, "died of SIGBUS", 2)
    wait_until(lambda: not cluster.jobs())
    assert output.read_text().count("starts the node") == 2


@pytest.mark.exhaustive
def test_a_job_leaves_a_machine_on_which_its_node_cannot_start(cluster: SlurmCluster) -> None:
    cluster.run(
        f"zpala launch {SMALL} --env-arg dies=[node1] -n 2 --run-dir runs/a --slurm '-c 4 -x node[3-4]' --detach"
    )
    name = wait_until(lambda: next((name for name, job in cluster.jobs().items() if job[2] == "node1"), None))
    wait_for_line(cluster.home / f"runs/a/slurm/{name[3:]}.out", "leaves node1 for another machine")
    wait_until(lambda: cluster.run(f"squeue --noheader --name zpala-{name} --format %T,%x") == "PENDING,node[1,3-4]\n")


@pytest.mark.exhaustive
def test_a_job_whose_port_is_taken_moves_although_the_login_machine_cannot_run_the_simulator(
    cluster: SlurmCluster,
) -> None:
    (cluster.home / "helper.py").write_text(
        "import os\ndef start_solver():\n    assert os.uname().nodename != 'login'\n"
    )
    launch = f"zpala launch {SMALL} -n 2 --run-dir runs/a --listen '*:5670' --slurm '-x node[3-4]' --detach"
    assert "add --no-preflight" in cluster.run(launch, status=ExitCode.USAGE)
    cluster.run(f"{launch} --no-preflight")
    wait_for_line(cluster.home / "runs/a/nodes/n0/metrics.jsonl", '"gossip/averaged": ?1')
    assert sorted(machine for _, _, machine in cluster.jobs().values()) == ["node1", "node2"]
    assert "already in use" in cluster.run("cat runs/a/slurm/*.out")

    # A shell whose squeue lists nothing neither displaces the nodes, nor takes them for stopped.
    (cluster.home / "blind").mkdir(exist_ok=True)
    (cluster.home / "blind/squeue").symlink_to("/bin/true")
    blind = "PATH=$PWD/blind:$PATH zpala"
    assert "squeue lists no job for it" in cluster.run(f"{blind} launch runs/a --resume", status=ExitCode.USAGE)
    assert cluster.run(f"{blind} stop runs/a").endswith("n0: stopped\nn1: stopped\n")
    wait_until(lambda: not cluster.jobs())
    assert re.search(r"n1 +stopped +\d+ +[\d,]+ +\d+\.\d", cluster.run("zpala status runs/a"))


@pytest.mark.exhaustive
def test_the_tasks_of_a_batch_script_find_each_other_without_host_names_and_start_their_own_steps(
    cluster: SlurmCluster,
) -> None:
    solver = "srun -N1 -n2 -w $(hostname) true && ! env | grep -E '^SLURM_(STEP_ID|NODELIST)='"
    (cluster.home / "helper.py").write_text(
        f"import subprocess\ndef start_solver():\n    subprocess.run({solver!r}, shell=True, check=True)\n"
    )
    cluster.run(f"sbatch -N2 -c2 {ROOT}/examples/slurm.sbatch {SMALL} --run-dir runs/a")
    for name in ("n0", "n1"):
        wait_for_line(cluster.home / "runs/a/nodes" / name / "metrics.jsonl", '"gossip/averaged": ?1')
        wait_for_line(cluster.home / "runs/a/nodes" / name / "log.txt", r"\(10\.89\.0\.\d\)[^$]*allocated 2 core")
    assert cluster.run("zpala stop runs/a").endswith("n0: stopped\nn1: stopped\n")
    wait_until(lambda: not cluster.jobs())


@pytest.mark.exhaustive
@pytest.mark.skipif(shutil.which("mpicc") is None, reason="needs the package libopenmpi-dev")
def test_a_solver_with_two_mpi_ranks_trains_in_jobs_and_resumes(cluster: SlurmCluster) -> None:
    shutil.copy(mpi_solver.__file__, cluster.home)
    (cluster.home / "rod.c").write_text(mpi_solver.SOURCE)
    cluster.run("mpicc rod.c -o rod")
    launch = (
        f"zpala launch --env mpi_solver.py:make --env-arg solver={cluster.home}/rod --set environment.cores=2 "
        "--algorithm ppo --num-envs 2 --set algorithm.num_steps=40 --run-dir runs/a -n 2 --slurm '-c 2 -t 20'"
    )
    for line in (f"{launch} --total-env-steps 400", "zpala launch runs/a --resume --total-env-steps 800"):
        assert f"return {2 * mpi_solver.STEPS}.0 " in cluster.run(line)
    assert "resuming from" in (cluster.home / "runs/a/nodes/n0/log.txt").read_text()
    assert len(wait_for_line(cluster.home / "runs/a/slurm/n0.out", "starts the node", 2)) == 2
    wait_until(lambda: not cluster.jobs())
    assert "rod" not in {process.info["name"] for process in psutil.process_iter(["name"])}
