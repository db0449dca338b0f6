"""``--peers`` without a file: a meeting in the run directory."""

from __future__ import annotations

from pathlib import Path

import pytest

from zpala.errors import ConfigError
from zpala.transport.discovery import meeting_place


def test_nodes_meet_in_the_named_directory_or_in_that_of_their_job() -> None:
    part = {"SLURM_JOB_ID": "8", "SLURM_JOB_ID_HET_GROUP_0": "7"}
    assert meeting_place(Path("hosts.txt"), None, "ab", part) is None
    assert meeting_place(Path("dir:runs/a"), None, "ab", part) == Path("runs/a")
    assert meeting_place(Path("slurm:"), Path("b"), "ab", part) == Path("b")
    assert meeting_place(Path("slurm:"), None, "ab", part) == Path("runs/slurm-7-ab")
    for peers, run in (("slurm:", None), ("slurm:5670", Path("b")), ("dir:", None), ("dir:a", Path("b"))):
        with pytest.raises(ConfigError, match=f"--peers {peers}: "):
            meeting_place(Path(peers), run, "ab", {})
