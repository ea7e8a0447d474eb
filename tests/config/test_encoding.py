"""Loading YAML configuration files and ``.env`` files with various text encodings and line endings."""

from __future__ import annotations

import pytest

from procguard.config import ConfigLoader

FILES = {
    "guard.yaml": "workers:\n# 训练\n- worker_id: w\n  command: echo 训练\n  env_file: job.env\n",
    "job.env": "# comment\nNAME=训练\nKEY='two\nlines'\nLAST=1\n",
}
NEWLINES = pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])


@NEWLINES
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_non_ascii_and_multiline_values_load_intact_in_every_utf_encoding_and_line_ending(
    tmp_path, encoding, newline
):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text, encoding, newline=newline)
    [worker] = ConfigLoader(tmp_path / "guard.yaml").load().workers
    assert worker.command == ("echo", "训练")
    assert worker.env == {"NAME": "训练", "KEY": "two\nlines", "LAST": "1"}


@NEWLINES
@pytest.mark.parametrize("gbk_file", FILES)
def test_gbk_encoded_file_is_rejected_with_the_line_number_and_a_hint(tmp_path, gbk_file, newline):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text, "gbk" if name == gbk_file else "utf-8", newline=newline)
    _, [problem] = ConfigLoader(tmp_path / "guard.yaml").check()
    assert all(part in str(problem) for part in (gbk_file, "line 2", "save as UTF-8"))
