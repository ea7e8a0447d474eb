"""The archive of a small tensor is built from a template, and equals the one that ``zipfile`` writes."""

from __future__ import annotations

import io
import random
import zipfile

import pytest

from procguard.snapshots import dcp_files
from procguard.snapshots.format import Chunk


def written(chunk, content):
    file = io.BytesIO(b"earlier")
    file.seek(0, io.SEEK_END)
    return dcp_files.write_tensor(file, chunk, [content[:3], memoryview(content)[3:]]), file.getvalue()


@pytest.mark.parametrize("sizes", [(), (0,), (3, 5), (1 << 18,)])
def test_the_template_gives_the_bytes_of_zipfile(sizes, monkeypatch):
    length = 4 * (sizes[0] * (sizes[1:] or [1])[0] if sizes else 1)
    chunk = Chunk("key", 0, "float32", (0,) * len(sizes), sizes, 0, length)
    contents = [random.Random(seed).randbytes(length) for seed in range(2)]
    found = [written(chunk, content) for content in contents]
    monkeypatch.setattr(dcp_files, "SMALL_BYTES", -1)
    assert found == [written(chunk, content) for content in contents]
    assert zipfile.ZipFile(io.BytesIO(found[1][1][7:])).read("archive/data/0") == contents[1]
