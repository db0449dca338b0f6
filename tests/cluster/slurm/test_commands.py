"""Reading Slurm's output, and refusing options that would hide the jobs."""

import subprocess
from pathlib import Path

import pytest

from tests.cluster.slurm.simulation import HOME, SimulatedJob, SimulatedSlurm, World
from tests.waiting import LIMIT_S
from zpala.cluster.slurm.commands import RunJobCache, SlurmClient, job_file, parse_job
from zpala.cluster.slurm.job import STARTS, JobRestartState, is_cancelled, lead_s, write_history
from zpala.cluster.slurm.rendezvous_backends import SlurmBackend
from zpala.cluster.slurm.script import PREPARES, preparation_lines
from zpala.cluster.slurm.submission import sbatch_options
from zpala.errors import ConfigError, ExitCode, SlurmStateUnknown
from zpala.runs.rendezvous import hosts_of


def node_after(run: Path, output: str, history: JobRestartState, *listed: SimulatedJob) -> SlurmBackend:
    """Returns the backend of a node whose job has left ``output`` and ``history``."""
    for folder in ("slurm", "rendezvous"):
        (run / folder).mkdir()
    job_file(run, 0, ".out").write_text(f"{output}\n")
    write_history(run, 0, history)
    world = World(0)
    world.fault_rate = 0.0
    world.jobs = {job.id: job for job in listed}
    return SlurmBackend(run, hosts_of((), 1)[0], RunJobCache(run, SimulatedSlurm(world, HOME)))


@pytest.mark.parametrize(("status", "exit_code"), [("19200", 75), ("75:0", 75), ("4021", 0), ("9", 0)])
def test_a_line_of_squeue_is_read_in_the_forms_of_all_versions(status: str, exit_code: int) -> None:
    job = parse_job(
        f"12|FAILED|None|node1|0|{status}|N/A|2-01:00:05|3:07|/runs/a b/slurm/n3.sh|/out|".replace("|", "\t")
    )
    assert job is not None
    assert (job.exit_code, job.limit_s, job.left_s, job.reason) == (exit_code, 49 * 3600 + 5, 187, "")
    assert (job.files[0], job.may_requeue, job.has_failed) == (Path("/runs/a b/slurm/n3.sh"), False, True)
    assert parse_job("CLUSTER: second") is None


@pytest.mark.parametrize(
    ("state", "reason", "preempted_at", "cancelled"),
    [
        ("COMPLETING", "None", "N/A", True),
        ("COMPLETING", "TimeLimit", "N/A", False),
        ("COMPLETING", "None", "2026-03-01T10:00:00", False),
        ("RUNNING", "None", "N/A", False),
    ],
)
def test_only_slurm_can_tell_a_cancelled_job_from_one_that_shall_come_back(
    state: str, reason: str, preempted_at: str, cancelled: bool
) -> None:
    job = parse_job(f"12|{state}|{reason}|node1|1|0|{preempted_at}|UNLIMITED|UNLIMITED|/n0.sh|/out|".replace("|", "\t"))
    assert job is not None
    assert is_cancelled(job) == cancelled


def test_a_job_gives_up_ten_minutes_only_for_a_checkpoint_with_a_replay_buffer(tmp_path: Path) -> None:
    with_buffer = tmp_path / "n0"
    without_buffer = tmp_path / "n1"
    for node in (with_buffer, without_buffer):
        (node / "checkpoints/final").mkdir(parents=True)
    (with_buffer / "checkpoints/final/replay.safetensors").touch()
    leads = [lead_s(node, 600, limit_s=3600) for node in (with_buffer, without_buffer, tmp_path)]
    assert leads == [600, 60, 60]
    assert lead_s(with_buffer, 600, limit_s=120) == 30


def test_options_pass_unchanged_unless_the_jobs_could_not_be_found_again(monkeypatch: pytest.MonkeyPatch) -> None:
    assert sbatch_options("-A lab --comment='two words' --wait-all-nodes=1") == (
        ["-A", "lab", "--comment=two words", "--wait-all-nodes=1"],
        "",
        [],
    )
    assert sbatch_options("-o %j.out -c 2 -Q --error=%j.err -ex --exclusive") == (
        ["-c", "2", "--exclusive"],
        "",
        ["-o", "-Q", "--error", "-e"],
    )
    for option in ("-M other", "-Mother", "--cluster other", "--clusters=other"):
        assert sbatch_options(f"-c 2 {option} --cluster-constraint=x") == (
            ["-c", "2", "--cluster-constraint=x"],
            "other",
            [],
        )
    for text in ("--array=1-3", "-a1-3", "--wrap x", "-p 'open"):
        with pytest.raises(ConfigError, match="--slurm"):
            sbatch_options(text)
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(ConfigError, match=r"sbatch.*login machine"):
        SlurmClient().call("sbatch", "--version")


@pytest.mark.parametrize(
    ("output", "is_stopped", "lacked_memory"),
    [
        ("slurmstepd-node1: error: Exceeded job memory limit", False, True),
        ("[2025-11-02T19:04:29.985] error: Detected 1 oom_kill event in StepId=7.batch.", False, True),
        ("slurmstepd: error: Detected 1 oom-kill event(s) in StepId=7.batch.", True, False),
        ("slurmstepd: error: Exceeded job memory limit\njob 8 starts the node on node2", False, False),
    ],
)
def test_the_output_tells_of_too_little_memory_after_slurm_has_forgotten_the_job(
    output: str, is_stopped: bool, lacked_memory: bool, tmp_path: Path
) -> None:
    history = JobRestartState(job="7", exit_code=ExitCode.STOPPED, memory_mb=900, is_stopped=is_stopped)
    observed_status = node_after(tmp_path, f"job 7 starts the node on node1\n{output}", history).observe()
    assert observed_status.state == ("failed" if lacked_memory else "stopped")
    assert ("--mem=1800M" in str(observed_status.failure)) == lacked_memory


def test_a_kill_for_memory_that_the_job_has_outlived_hides_no_later_failure(tmp_path: Path) -> None:
    history = JobRestartState(job="7", exit_code=ExitCode.NUMERICAL, problem="The loss is NaN.")
    observed_status = node_after(tmp_path, "error: Detected 1 oom_kill event in StepId=7.batch.", history).observe()
    assert (observed_status.exit_code, str(observed_status.failure)) == (history.exit_code, history.problem)


@pytest.mark.parametrize(
    ("output", "state", "reason"),
    [
        ("FATAL: could not open image", "failed", "Output: FATAL: could not open image"),
        ("error: *** JOB 7 ON node2 CANCELLED AT 12:00 ***", "stopped", "None"),
        ("error: *** JOB 7 ON node2 CANCELLED AT 12:00 DUE TO TIME LIMIT ***", "stopped", "Repeat the command."),
        (f"job 7 {STARTS} node2\nthe job goes back into the queue", "stopped", "None"),
    ],
)
def test_the_output_tells_why_a_forgotten_job_has_ended_after_a_requeue(
    output: str, state: str, reason: str, tmp_path: Path
) -> None:
    before = f"job 7 {STARTS} node1\nerror: *** JOB 7 ON node1 CANCELLED AT 11:00 DUE TO JOB REQUEUE ***"
    observed_status = node_after(tmp_path, f"{before}\njob 7 {PREPARES}\n{output}", JobRestartState(job="7")).observe()
    assert observed_status.state == state
    assert str(observed_status.failure).endswith(reason)


def test_a_job_that_another_cluster_of_a_federation_has_taken_is_not_called_stopped(tmp_path: Path) -> None:
    revoked = SimulatedJob("7", tmp_path, rank=0, launch=1, state="REVOKED")
    with pytest.raises(SlurmStateUnknown, match="federation"):
        node_after(tmp_path, "", JobRestartState(job="7"), revoked).observe()


def test_a_set_up_sees_the_exported_variables_and_changes_only_search_paths() -> None:
    lines = preparation_lines({"SEAT": "my own", "MANPATH": "/mine"}, "echo $SEAT; SEAT=site; MANPATH+=:/site")
    output = subprocess.check_output(
        ["bash", "-c", "\n".join([*lines, "printenv SEAT MANPATH"])], text=True, timeout=LIMIT_S
    )
    assert output.splitlines() == ["my own", "my own", "/mine:/site"]
