"""``zpala status`` reads the limits of containers."""

from pathlib import Path

from zpala.diagnostics.machine_check import as_text, examine


def test_the_quota_of_a_container_is_shown(tmp_path: Path) -> None:
    (tmp_path / "sys/fs/cgroup").mkdir(parents=True)
    (tmp_path / "sys/fs/cgroup/cpu.max").write_text("50000 100000\n")
    assert "1, because the quota of this container or batch job is 0.5" in as_text(examine(tmp_path))


def test_the_table_names_this_machine() -> None:
    text = as_text(examine())
    for subject in ("Python, PyTorch", "memory", "CUDA devices", "Atari games"):
        assert subject in text
