"""The output files of plot, video and export."""

import tempfile
from pathlib import Path

import pytest

from zpala.errors import ConfigError, RunDirectoryError
from zpala.results.onnx_export import export
from zpala.results.output_files import writing


def test_temporary_files_lie_beside_the_result_where_the_system_has_no_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(tempfile, "_candidate_tempdir_list", lambda: ["/nowhere"])
    with writing(tmp_path / "new" / "curves.png") as path, tempfile.TemporaryDirectory() as folder:
        path.touch()
        assert Path(folder).parent == tmp_path / "new"


def test_a_file_that_cannot_be_written_is_named_and_leaves_nothing(tmp_path: Path) -> None:
    out = tmp_path / "video.gif"
    out.mkdir()
    with pytest.raises(RunDirectoryError, match=r"video\.gif.*--out"), writing(out) as path:
        path.touch()
    assert list(tmp_path.iterdir()) == [out]


def test_an_export_refuses_the_name_of_another_format(tmp_path):
    with pytest.raises(ConfigError, match=r"a\.zip.*ends in \.onnx"):
        export(tmp_path, tmp_path / "a.zip")
