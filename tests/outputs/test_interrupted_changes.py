"""A change that Ctrl-C interrupts does not look like a user's edit."""

import pytest

from zoofleet._outputs.result_file import ResultFile
from zoofleet._outputs.written_files import WrittenFiles


@pytest.mark.parametrize("moment", ["logging", "renaming"])
def test_an_interrupted_sort_leaves_a_file_that_needs_no_backup(tmp_path, monkeypatch, moment):
    path, ordered = tmp_path / "results.jsonl", tmp_path / "sorted"
    ordered.write_bytes(b"a\nb\n")
    with ResultFile(path) as file:
        file.write_lines(b"b\na\n")

        def interrupt(*arguments):
            monkeypatch.undo()
            if moment == "logging":
                file.written.record(*arguments)
            raise KeyboardInterrupt

        monkeypatch.setattr(*(file.written, "record") if moment == "logging" else (type(path), "replace"), interrupt)
        with pytest.raises(KeyboardInterrupt):
            file.replace_with(ordered)
    assert path.read_bytes() == b"b\na\n" and not WrittenFiles(path).is_changed(path)
    path.write_bytes(b"b\nc\n")
    assert WrittenFiles(path).is_changed(path)
