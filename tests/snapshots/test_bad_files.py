"""Files of a checkpoint directory that are empty, huge, deeply nested or not regular files."""

from __future__ import annotations

import os
import tracemalloc
import zlib

import pytest

from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.directory.manifest import MANIFEST_BYTES_MAX
from procguard.snapshots.format import Damaged, Job, Part
from procguard.snapshots.layouts import MANIFEST
from procguard.snapshots.owners import OWNERS, check_owner

NESTED = b"[" * 200_000 + b"]" * 200_000
INDEX = "procguard-0.json"


def sealed(manifest):
    return b'{"crc32":%d,"checkpoint":%s}' % (zlib.crc32(manifest), manifest)


@pytest.fixture
def directory(tmp_path):
    directory, part = CheckpointDirectory(tmp_path), Part("id", 1, 0, 1, "replica", True, ["dict"], ())
    assert directory.write(part, lambda chunk: [], keep=1)
    assert directory.read(1)[0] == [part]
    return directory


MANIFESTS = {
    "empty file": b"",
    "empty object": b"{}",
    "nested": NESTED,
    "empty content": sealed(b"{}"),
    "list content": sealed(b"[]"),
    "null format": sealed(b'{"format":null}'),
    "nested content": sealed(NESTED),
    "no parts": sealed(b'{"format":1,"step":1,"time":0,"parts":{}}'),
}


@pytest.mark.parametrize("kind", MANIFESTS)
def test_a_malformed_manifest_is_damage(directory, kind):
    (directory.dir_of(1) / MANIFEST).write_bytes(MANIFESTS[kind])
    with pytest.raises(Damaged):
        directory.read(1)


def test_a_deeply_nested_index_with_a_valid_checksum_is_damage(directory):
    index = b'{"state":%s}' % NESTED
    manifest = b'{"format":1,"step":1,"time":0,"parts":{"0":%d}}' % zlib.crc32(index)
    (directory.dir_of(1) / INDEX).write_bytes(index)
    (directory.dir_of(1) / MANIFEST).write_bytes(sealed(manifest))
    with pytest.raises(Damaged):
        directory.read(1)


@pytest.mark.parametrize("name", [MANIFEST, INDEX])
def test_a_huge_file_is_damage_and_is_not_loaded_into_memory(directory, name):
    os.truncate(directory.dir_of(1) / name, 8 * MANIFEST_BYTES_MAX)
    tracemalloc.start()
    try:
        with pytest.raises(Damaged):
            directory.read(1)
        assert tracemalloc.get_traced_memory()[1] < 3 * MANIFEST_BYTES_MAX
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("name", [MANIFEST, INDEX])
@pytest.mark.parametrize("create", [os.mkfifo, os.mkdir])
def test_a_pipe_or_directory_in_place_of_a_file_is_damage(directory, name, create):
    (directory.dir_of(1) / name).unlink()
    create(directory.dir_of(1) / name)
    with pytest.raises(Damaged):
        directory.read(1)


def test_a_pipe_in_place_of_an_owner_file_is_stale(tmp_path):
    (tmp_path / OWNERS).mkdir()
    os.mkfifo(path := tmp_path / OWNERS / "owner.json")
    assert check_owner(tmp_path, Job("job", ("host:1",))) == [path]
