"""The rendezvous client: how nodes claim ranks, when they count as present, and when they give up."""

import os
import queue
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.waiting import LIMIT_S
from zpala.config.precedence import load_config
from zpala.errors import ConfigError, ExitCode, RunDirectoryError, SecurityError
from zpala.node.setup.rendezvous_client import RendezvousFailureDetector, RunIsFinished, ThreadedRendezvousClient
from zpala.runs.rendezvous import Rendezvous, RendezvousEntry, RendezvousListing
from zpala.transport.keys import SecretKey

MakeClient = Callable[..., ThreadedRendezvousClient]
PATIENCE_S = 100.0


def entry(rank: int, **fields: object) -> RendezvousEntry:
    known = {
        "start": 1,
        "arrival": rank,
        "key": f"{rank:064x}",
        "addresses": ["10.0.0.1"],
        "port": 5000,
        "machine": "m",
        "answers": True,
    }
    return RendezvousEntry.model_validate({"rank": rank, **known, **fields})


@pytest.fixture
def make_client(tmp_path: Path) -> Iterator[MakeClient]:
    made: list[ThreadedRendezvousClient] = []

    def make(settings: dict[str, object] | None = None, **environ: str) -> ThreadedRendezvousClient:
        made.append(
            ThreadedRendezvousClient(
                tmp_path / "run", load_config(None, {"node.listen": "127.0.0.1", **(settings or {})}), environ
            )
        )
        return made[-1]

    yield make
    for client in made:
        client.close(0)
        client.claim.close()


def test_a_rank_is_free_once_its_process_has_ended_or_its_job_was_requeued(
    make_client: MakeClient, tmp_path: Path
) -> None:
    first, second = make_client(SLURM_JOB_ID="7"), make_client(SLURM_JOB_ID="8")
    assert (first.claim.rank, second.claim.rank) == (0, 1)
    assert first.run_id == second.run_id
    keys = [node.claim.key for node in (first, second)]
    assert [host.key for host in first.hosts()] == [key.public if isinstance(key, SecretKey) else None for key in keys]
    assert make_client(SLURM_JOB_ID="7", SLURM_PROCID="5").claim.rank == 5
    second.close(75)
    assert make_client().claim.rank == 1
    first.close(75)  # Otherwise it would end this process, as one that is replaced.
    Rendezvous(tmp_path / "run").write(entry(0, job="7"))
    assert make_client(SLURM_JOB_ID="7").claim.rank == 2
    assert make_client(SLURM_JOB_ID="7", SLURM_RESTART_COUNT="1").claim.rank == 0
    assert first.claim.key is not None
    assert not any(first.claim.key.secret.hex() in path.read_text() for path in tmp_path.rglob("*") if path.is_file())


def test_an_unexpected_error_in_the_polling_thread_ends_the_node(
    make_client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*, beats: bool) -> None:
        raise KeyError("broken")

    monkeypatch.setattr("zpala.node.setup.rendezvous_client.POLL_S", 0.01)
    client = make_client()
    ends: queue.SimpleQueue[tuple[int, str]] = queue.SimpleQueue()
    client.end = lambda exit_code, reason: ends.put((exit_code, reason))
    monkeypatch.setattr(client, "poll", fail)
    exit_code, reason = ends.get(timeout=LIMIT_S)
    assert exit_code == ExitCode.UNEXPECTED
    assert "KeyError" in reason


def test_processes_that_see_none_of_each_others_files_get_different_ranks(
    make_client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Rendezvous, "listing", lambda self: RendezvousListing(frozenset(), {}))
    assert [make_client().claim.rank for _ in range(3)] == [0, 1, 2]


def test_a_finished_run_takes_a_node_only_with_another_goal(make_client: MakeClient) -> None:
    make_client().finish()
    with pytest.raises(RunIsFinished):
        make_client()
    assert make_client({"run.total_env_steps": 2_000_000}).claim.rank == 1


def test_a_folder_that_others_can_write_is_refused_and_so_are_other_runs_and_topologies(
    make_client: MakeClient, tmp_path: Path
) -> None:
    umask = os.umask(0)
    try:
        make_client().close(0)
    finally:
        os.umask(umask)
    folder = tmp_path / "run/rendezvous"
    assert not any(path.stat().st_mode & 0o022 for path in (folder, *folder.iterdir()))
    for path in (folder / "n0.1", folder):
        path.chmod(0o775)
        with pytest.raises(SecurityError, match=f"{path}: .*chmod"):
            make_client()
    (tmp_path / "run/hosts.txt").write_text("a:1\n")
    (tmp_path / "run/launch.json").unlink()
    with pytest.raises(RunDirectoryError, match="another directory"):
        make_client()


def test_the_topology_grows_to_the_next_size_that_it_allows(make_client: MakeClient) -> None:
    first = make_client({"gossip.topology": "hypercube"})
    sizes = []
    for _ in range(4):
        make_client({"gossip.topology": "hypercube"})
        sizes.append(first.topology(first.hosts()).size)
    assert sizes == [2, 4, 4, 8]


def test_a_node_without_a_place_in_the_graph_is_refused_until_the_file_has_one(
    make_client: MakeClient, tmp_path: Path
) -> None:
    edges = tmp_path / "graph.edges"
    edges.write_text("0 1\n")
    settings = {"gossip.topology": str(edges)}
    first = make_client(settings)
    make_client(settings)
    with pytest.raises(ConfigError, match=r"graph\.edges: not connected for 3 nodes"):
        make_client(settings)
    assert len(first.hosts()) == 2
    edges.write_text("0 1\n1 2\n")
    assert make_client(settings).claim.rank == 2
    edges.unlink()
    assert first.topology(first.hosts()).size == 2


def test_a_node_is_present_until_it_ends_or_its_counter_stands_still() -> None:
    own = entry(1)
    detector = RendezvousFailureDetector(size=8, patience_s=PATIENCE_S)
    for other in (entry(0), entry(3), entry(9)):
        detector.record(other, own, now=1000.0)
    hosts = detector.hosts(own)
    assert (len(hosts), hosts.present) == (10, frozenset({0, 1, 3, 9}))
    for other in (entry(0, beat=1), entry(3), entry(9, beat=1, exit_code=75)):
        detector.record(other, own, now=1001.0 + PATIENCE_S)
    assert detector.hosts(own).present == frozenset({0, 1})
    detector.record(entry(3, start=2), own, now=1002.0 + PATIENCE_S)
    assert detector.hosts(own).present == frozenset({0, 1, 3})


@pytest.mark.parametrize(
    ("own", "other", "lives", "gives_up"),
    [
        (entry(1), entry(0), True, True),
        (entry(0), entry(1), True, False),
        (entry(0), entry(1, has_met=True), True, True),
        (entry(1, has_met=True), entry(0), True, False),
        (entry(1), entry(0), False, False),
        (entry(1), entry(0, answers=False), True, False),
        (entry(1, answers=False), entry(0), True, False),
    ],
    ids=[
        "later",
        "earlier",
        "the other has a peer",
        "this one has a peer",
        "killed",
        "the other starts",
        "this one starts",
    ],
)
def test_of_two_live_nodes_that_never_connect_exactly_one_gives_up(
    own: RendezvousEntry, other: RendezvousEntry, lives: bool, gives_up: bool
) -> None:
    detector = RendezvousFailureDetector(size=2, patience_s=PATIENCE_S)
    for beat, now in enumerate((0.0, PATIENCE_S - 1, PATIENCE_S + 1)):
        assert not detector.unreachable()
        detector.record(other.model_copy(update={"beat": beat if lives else 0}), own, now)
    assert bool(detector.unreachable()) == detector.hosts(own).awaits_peer == gives_up
