"""The copy of a finished training's best model, on a file system and in a bucket."""

from __future__ import annotations

from procguard.snapshots.storage.locations import locate
from procguard.snapshots.trainings.kept_files import KeptFiles


def test_the_copy_outlives_its_original(place, tmp_path):
    original = tmp_path / "best" / "weights"
    original.parent.mkdir()
    original.write_bytes(b"first fold")
    kept = KeptFiles(locate(place))
    kept.store(tmp_path, ["best/weights"], final_step=8)
    index = kept.index_at(8)
    assert index.describes(tmp_path) and kept.index_at(9) is None
    original.unlink()
    assert not index.describes(tmp_path)
    with kept.local_root(index) as root:
        assert (root / "best/weights").read_bytes() == b"first fold"
