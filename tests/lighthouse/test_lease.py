"""The lease's files in a checkpoint directory."""

from __future__ import annotations

import errno
import os
import random
import shutil
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from procguard.errors import LighthouseUnreachable
from procguard.lighthouse import lease
from procguard.lighthouse.lease import (
    LEASE_DIRECTORY,
    RECORDS_KEPT,
    append_lease,
    find_lighthouse,
    read_lease,
)
from procguard.snapshots.storage import local
from procguard.snapshots.storage.locations import BucketUrl
from procguard.wire.lease_record import LeaseRecord


def record(number, holder="a", **fields):
    return LeaseRecord(number, holder, "host", f"{holder}:29510", **fields)


def test_of_launchers_that_race_for_a_number_exactly_one_holds_the_lease(tmp_path):
    with ThreadPoolExecutor(8) as pool:
        for number in range(1, 20):
            records = [record(number, f"n{number}-{each}") for each in range(8)]
            results = pool.map(lambda each: append_lease(tmp_path, each), records)
            winners = [
                own for own, newest in zip(records, results, strict=True) if newest.holder == own.holder
            ]
            assert [each.holder for each in winners] == [read_lease(tmp_path).holder]
    assert len(list((tmp_path / LEASE_DIRECTORY).iterdir())) <= RECORDS_KEPT


def test_a_lapsed_holder_cannot_renew_with_a_number_that_was_pruned(tmp_path):
    append_lease(tmp_path, record(1))
    for number in range(2, 10):
        append_lease(tmp_path, record(number, "b"))
    assert append_lease(tmp_path, record(2)).holder == "b"


@pytest.mark.parametrize(
    "content",
    [b"", b"{", b"[" * 10**6, b'{"number": 2, "address": "a b"}', b'{"number": 2, "x": ' + b"[" * 60000],
    ids=["empty", "torn", "huge", "bad address", "nested"],
)
def test_a_damaged_record_counts_as_a_renewal_so_that_its_writer_is_not_replaced_early(tmp_path, content):
    append_lease(tmp_path, record(1, is_released=True))
    (tmp_path / LEASE_DIRECTORY / "000000000002.json").write_bytes(content)
    newest = read_lease(tmp_path)
    assert (newest.number, newest.holder, newest.is_released) == (2, "a", False)


def test_a_copy_of_a_shared_directory_is_not_known_to_be_shared(tmp_path):
    assert append_lease(tmp_path / "shared", record(1, is_shared=True)).is_shared
    assert not read_lease(shutil.copytree(tmp_path / "shared", tmp_path / "local")).is_shared


def test_the_lighthouse_is_found_only_while_the_lease_is_held(tmp_path):
    with pytest.raises(LighthouseUnreachable, match=str(tmp_path)):
        find_lighthouse(tmp_path)
    append_lease(tmp_path, record(1))
    assert str(find_lighthouse(tmp_path)) == "a:29510"
    append_lease(tmp_path, record(2, is_released=True))
    with pytest.raises(LighthouseUnreachable, match="exited"):
        find_lighthouse(tmp_path)


def test_renewals_and_takeovers_need_no_free_space(tmp_path, monkeypatch):
    def overwrite(descriptor, content):
        if len(content) > os.fstat(descriptor).st_size:
            raise OSError(errno.ENOSPC, "No space left on device")
        os.write(descriptor, content)

    append_lease(tmp_path, record(1))
    for token in "ab":
        lease.reserve_space(tmp_path, token)
    monkeypatch.setattr(local, "write_all", overwrite)
    for number in range(2, 8):
        newest = append_lease(tmp_path, record(number, epoch=10**9 // 10**number))
        assert (newest.number, newest.holder, newest.epoch) == (number, "a", 10**9 // 10**number)
    with pytest.raises(OSError, match="No space"):
        append_lease(tmp_path, record(8, "without a reserve"))
    assert append_lease(tmp_path, record(8, "b")).holder == append_lease(tmp_path, record(8)).holder == "b"
    lease.free_space(tmp_path, None)
    assert read_lease(tmp_path).holder == "b" and len([*tmp_path.glob("*/*/*")]) == 0


BUCKET = BucketUrl("s3", "bucket", "run")


class Objects(dict):
    """A bucket in memory that counts requests, and fails a share of those that only tidy up."""

    def __init__(self):
        self.requests, self.failure_share, self._random = Counter(), 0.0, random.Random(0)

    def _count(self, kind, *, may_fail=False):
        self.requests[kind] += 1
        if may_fail and self._random.random() < self.failure_share:
            raise ConnectionError

    def identity(self, directory):
        return 0

    def names(self, directory):
        self._count("list")
        return [name.rpartition("/")[2] for name in self]

    def read(self, name, limit):
        self._count("get")
        if name not in self:
            raise FileNotFoundError(name)
        return self[name][:limit]

    def create(self, name, content):
        self._count("create")
        return self.setdefault(name, content) is content

    def put(self, name, content):
        self._count("put", may_fail=True)
        self[name] = content

    def delete(self, name):
        self._count("delete", may_fail=True)
        self.pop(name, None)


@pytest.fixture
def objects(monkeypatch):
    monkeypatch.setattr(lease, "HINT_INTERVAL", 20)
    monkeypatch.setattr(lease, "OBJECTS_KEPT", 25)
    monkeypatch.setattr(lease, "storage_at", lambda *_: objects)
    return (objects := Objects())


def test_a_lease_in_a_bucket_is_not_listed_and_its_cost_does_not_grow(objects):
    append_lease(BUCKET, record(1))
    for number in range(2, 1000):
        objects.requests.clear()
        assert append_lease(BUCKET, record(number)).number == number and objects.requests.total() <= 8
        assert read_lease(BUCKET).number == number and objects.requests.total() <= 22
        assert "list" not in objects.requests and objects.requests["put"] == (number % 20 == 1)
    assert len(objects) <= 26


@pytest.mark.parametrize("failure_share", [0.0, 0.3])
def test_a_lapsed_holder_misleads_nobody_in_a_bucket(objects, failure_share):
    objects.failure_share, choose = failure_share, random.Random(1).randint
    for number in range(1, 400):
        append_lease(BUCKET, record(number, "b"))
        results = append_lease(BUCKET, record(choose(1, number))), read_lease(BUCKET, choose(0, number))
        assert {(each.number, each.holder) for each in results} == {(number, "b")}


@pytest.mark.parametrize("hint", [None, b"7", b"9999", b"-1", b"\xff"])
def test_a_lease_in_a_bucket_continues_without_a_valid_hint(objects, hint):
    """Release f66c57f3 keeps three records, and neither writes nor deletes the hint."""
    objects.update({lease._name(each): msgspec.json.encode(record(each)) for each in (50, 51, 52)})
    objects.update({lease._HINT: hint} if hint else {})
    assert read_lease(BUCKET).number == read_lease(BUCKET, 40).number == 52
    assert append_lease(BUCKET, record(53, "b")).holder == read_lease(BUCKET).holder == "b"
