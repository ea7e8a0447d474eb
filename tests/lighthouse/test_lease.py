"""The lease's files in a checkpoint directory."""

from __future__ import annotations

import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from procguard.errors import LighthouseUnreachable
from procguard.lighthouse.lease import (
    LEASE_DIRECTORY,
    RECORDS_KEPT,
    append_lease,
    find_lighthouse,
    read_lease,
)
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
