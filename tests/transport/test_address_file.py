"""Clients follow a lighthouse that has moved, and only that one."""

from __future__ import annotations

from procguard.transport import address_file
from procguard.transport.address_file import AddressFollower, current_address, encode_addresses


def test_only_an_address_that_the_jobs_lighthouse_has_had_is_redirected(tmp_path, monkeypatch):
    monkeypatch.setenv(address_file.VARIABLE, str(path := tmp_path / "lighthouse"))
    path.write_bytes(encode_addresses([("node-0", 29510), ("fd00::2", 29512)]))
    assert current_address("node-0", 29510) == ("fd00::2", 29512)
    assert current_address("node-0", 29600) == ("node-0", 29600)
    assert AddressFollower.of("node-0", 29600) is None


def test_a_follower_keeps_its_address_while_the_file_is_missing_or_damaged(tmp_path, monkeypatch):
    monkeypatch.setenv(address_file.VARIABLE, str(path := tmp_path / "lighthouse"))
    monkeypatch.setattr(address_file, "CHECK_INTERVAL_S", 0.0)
    path.write_bytes(encode_addresses([("a", 1)]))
    follower = AddressFollower.of("a", 1)
    path.write_bytes(b"\xff b")
    assert not follower.has_moved()
    path.unlink()
    assert not follower.has_moved()
    path.write_bytes(encode_addresses([("a", 1), ("b", 2)]))
    assert (follower.has_moved(), follower.address, follower.has_moved()) == (True, ("b", 2), False)
