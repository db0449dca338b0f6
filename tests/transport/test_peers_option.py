"""``--peers`` without a file: a rendezvous in the run directory."""

from pathlib import Path

import pytest

from zpala.errors import ConfigError
from zpala.transport.peers_option import rendezvous_folder


def test_the_rendezvous_is_in_the_named_directory_or_in_that_of_their_job() -> None:
    part = {"SLURM_JOB_ID": "8", "SLURM_JOB_ID_HET_GROUP_0": "7"}
    assert rendezvous_folder(Path("hosts.txt"), None, "ab", part) is None
    assert rendezvous_folder(Path("dir:runs/a"), None, "ab", part) == Path("runs/a")
    assert rendezvous_folder(Path("slurm:"), Path("b"), "ab", part) == Path("b")
    assert rendezvous_folder(Path("slurm:"), None, "ab", part) == Path("runs/slurm-7-ab")
    for peers, run in (("slurm:", None), ("slurm:5670", Path("b")), ("dir:", None), ("dir:a", Path("b"))):
        with pytest.raises(ConfigError, match=f"--peers {peers}: "):
            rendezvous_folder(Path(peers), run, "ab", {})
