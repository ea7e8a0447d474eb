"""Publication, retention, ownership and the lease, on a file system and in a bucket. No trainer runs."""

from __future__ import annotations

import errno
import math
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from procguard.agent.command_line import values
from procguard.errors import CheckpointError, UsageError
from procguard.lighthouse.lease import append_lease, find_lighthouse, read_lease
from procguard.snapshots import owners, retention
from procguard.snapshots.dcp_files import data_file
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.format import Chunk, Damaged, Job, Part
from procguard.snapshots.layouts import STAGING
from procguard.snapshots.options import CheckpointOptions
from procguard.snapshots.storage import bucket, failures, locations
from procguard.snapshots.storage.locations import absolute, locate, storage_at
from procguard.snapshots.writing import free_space
from procguard.system.network.servers import ReservedPort
from procguard.wire.lease_record import LeaseRecord

JOB, OTHER_JOB = Job("job", ("here",)), Job("job", ("there",))
MIB = 1 << 20
ONE = struct.pack("<f", 1.0)


def part_of(step, size=4, session="a", job=JOB, **fields):
    chunk = Chunk("model.w", 0, "float32", (0,), (size // 4,), 0, size)
    state = ["dict", "model", ["dict", "w", ["tensor", "model.w", 0, "float32", [size // 4], None]]]
    return replace(Part(f"{session}-{step}", step, 0, 1, "0", True, state, (chunk,), job), **fields)


def save(place, step, data=ONE, keep=2, **fields):
    part = part_of(step, len(data), **fields)
    return CheckpointDirectory(locate(place), part.job).write(part, lambda _: [data], keep)


def load(place, step):
    directory = CheckpointDirectory(locate(place))
    (chunk,) = directory.read(step)[0][0].chunks
    view, done = memoryview(bytearray(chunk.length)), 0
    with directory.open(directory.place_of(step), data_file(0)) as read:
        while done < len(view):
            done += read(view[done : done + MIB], chunk.start + done)
    assert zlib.crc32(view) == chunk.crc32
    return bytes(view)


def steps(place):
    return CheckpointDirectory(locate(place)).steps()


def test_only_the_newest_checkpoints_and_no_other_files_remain(place):
    for step in range(1, 6):
        assert save(place, step)
    storage = storage_at(locate(place))
    assert steps(place) == [5, 4]
    assert len([name for name in storage.names() if name.endswith(".dcp")]) == 2
    assert storage.names(STAGING) == []


def test_one_of_several_racing_writers_publishes_its_own_bytes(place):
    contents, barrier = [bytes([writer]) * 4096 for writer in range(4)], threading.Barrier(4)

    def write(writer):
        barrier.wait()
        return save(place, 7, contents[writer], session=f"w{writer}")

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(write, range(4)))
    winner = CheckpointDirectory(locate(place)).read(7)[0][0].snapshot
    assert load(place, 7) == contents[int(winner[1])]
    save(place, 8)
    assert len([name for name in storage_at(locate(place)).names() if name.endswith(".dcp")]) == 2


def test_two_writers_of_one_snapshot_both_succeed(place):
    """A trainer and its launcher can write the same files at once. In a bucket, these have several parts."""
    data, directory = (
        os.urandom(MIB) * (3 * bucket.PART_BYTES // MIB),
        CheckpointDirectory(locate(place), JOB),
    )
    part = part_of(7, len(data))

    def read(chunk):
        yield data[:-MIB]
        time.sleep(0.5)  # parts are sent in the background, and the race needs one that has arrived
        CheckpointDirectory(locate(place), JOB).stage(part, lambda _: [data])
        yield data[-MIB:]

    assert directory.write(part, read, 2) and load(place, 7) == data


def test_a_writer_that_is_overtaken_just_before_its_commit_publishes_nothing_damaged(place, monkeypatch):
    slow = CheckpointDirectory(locate(place), JOB)
    commit = slow._layout.commit
    monkeypatch.setattr(slow._layout, "commit", lambda *each: save(place, 6, session="b") and commit(*each))
    assert slow.write(part_of(5), lambda _: [ONE], 2)
    assert steps(place) == [6]


def test_a_write_that_fails_midway_leaves_no_part(place):
    def read(chunk):
        yield bytes(bucket.PART_BYTES + MIB)
        raise CheckpointError("the snapshot was replaced")

    directory, part = CheckpointDirectory(locate(place)), part_of(1, 2 * bucket.PART_BYTES)
    with pytest.raises(CheckpointError, match="replaced"):
        directory.write(part, read, 2)
    assert (directory.steps(), directory.storage.names(directory._layout.staged(1, "a-1"))) == ([], [])


def test_a_damaged_checkpoint_is_set_aside_and_can_be_written_again(place):
    save(place, 3)
    directory = CheckpointDirectory(locate(place))
    directory.storage.put(f"{directory.place_of(3)}/procguard-0.json", b"{}")
    with pytest.raises(Damaged, match="checksum"):
        directory.read(3)
    directory.mark_damaged(3)
    assert save(place, 3, session="b") and load(place, 3) == ONE


def test_a_later_step_that_was_copied_in_neither_blocks_nor_displaces_saves(place, caplog):
    save(place, 900, job=OTHER_JOB, session="b")
    for step in (1, 2):
        assert save(place, step, keep=1)
    assert steps(place) == [900, 2]
    assert "did not write" in caplog.text and "000000900" in caplog.text


def test_a_later_step_from_an_earlier_run_with_the_same_lighthouse_does_not_block_saves(place):
    save(place, 900, session="b")
    assert save(place, 1, job=replace(JOB, since=time.time())) and steps(place) == [900, 1]


def test_a_copy_of_the_same_step_is_kept_but_does_not_count_as_the_save(place):
    save(place, 5, bytes(4), job=OTHER_JOB, session="b")
    assert save(place, 5) and load(place, 5) == ONE
    names = storage_at(locate(place)).names()
    assert len([name for name in names if ".dcp" in name]) == 2 and any("replaced" in name for name in names)


def test_a_later_step_of_another_replica_makes_a_save_unnecessary(place):
    save(place, 6, session="b")
    assert save(place, 5) and steps(place) == [6]


def test_milestones_stay_even_after_keep_every_is_removed(place):
    for step in (5, 10, 15, 21, 25, 30, 31):
        save(place, step, keep=1, keep_every=10)
    save(place, 40, keep=1)
    assert steps(place) == [40, 30, 21, 10]


def test_the_last_finite_checkpoint_stays_until_there_is_a_newer_one(place):
    for step, value in enumerate([1.0, 2.0, math.nan, math.inf, math.nan]):
        save(place, step, struct.pack("<f", value))
    assert steps(place) == [4, 3, 1]
    save(place, 5)
    assert steps(place) == [5, 4]


def test_a_mask_that_is_always_infinite_does_not_hide_a_divergence():
    counts = {4: 9, 3: 9, 2: 1, 1: 1}
    assert retention.expired([4, 3, 2, 1], 1, lambda step: retention.Merits(False, counts[step])) == [3, 1]


@pytest.mark.parametrize(
    ("dtype", "code", "largest"),
    [("float16", "e", 65504), ("float32", "f", 3.4e38), ("float64", "d", 1.7e308)],
)
def test_the_scan_for_non_finite_values_agrees_with_math_isfinite(dtype, code, largest):
    for value in (0.0, -1.5, largest, -largest, math.inf, -math.inf, math.nan):
        found, data = [], struct.pack(f"<3{code}", largest, value, 1.999)
        assert list(retention.scan([data], dtype, lambda found=found: found.append(True))) == [data]
        assert bool(found) != math.isfinite(value)


def test_staging_files_of_dead_sessions_are_removed_and_those_of_running_ones_stay(tmp_path):
    directory = CheckpointDirectory(tmp_path)
    for session in ("dead", "running", "own"):
        directory.stage(part_of(9, session=session), lambda _: [ONE])
    with closing(owners.claim(tmp_path, JOB, "1", "running")):
        free_space(directory, part_of(5, session="own"), is_only_write=True)
    assert sorted(os.listdir(tmp_path / STAGING)) == ["9-own-9", "9-running-9"]


def test_the_unfinished_file_of_a_killed_writer_is_removed_before_the_next_write(tmp_path):
    program = (
        "import os, sys, pathlib; from procguard.snapshots.directory import CheckpointDirectory\n"
        "layout = CheckpointDirectory(pathlib.Path(sys.argv[1]))._layout; layout.begin(9, 'a-9')\n"
        "with layout.new_file(9, 'a-9', 'data') as file: file.write(bytes(1 << 20)); os.kill(os.getpid(), 9)"
    )
    assert (
        subprocess.run([sys.executable, "-c", program, tmp_path], check=False).returncode == -signal.SIGKILL
    )
    (dead,) = (tmp_path / STAGING).glob("*.tmp")
    directory = CheckpointDirectory(tmp_path)
    with directory._layout.new_file(9, "a-9", "other") as running:
        running.write(bytes(MIB))
        directory.stage(part_of(9), lambda _: [ONE])
    assert not dead.exists() and (tmp_path / STAGING / "9-a-9" / "other").stat().st_size == MIB


def test_a_running_job_keeps_another_out_until_it_closes(place, monkeypatch):
    monkeypatch.setattr(owners, "RENEW_S", 0.05)
    with closing(owners.claim(locate(place), JOB)):
        owners.claim(locate(place), JOB, "1").close()
        with pytest.raises(UsageError, match="in use by job"):
            owners.claim(locate(place), OTHER_JOB)
    owners.claim(locate(place), OTHER_JOB).close()


def test_one_of_several_contenders_gets_the_lease(place):
    def contend(holder):
        return append_lease(locate(place), LeaseRecord(5, str(holder), "host", f"127.0.0.1:{9000 + holder}"))

    for number in range(1, 5):
        append_lease(locate(place), LeaseRecord(number, "lost", "host", "127.0.0.1:1"))
    with ThreadPoolExecutor(6) as pool:
        winners = [own for own, seen in enumerate(pool.map(contend, range(6))) if seen.holder == str(own)]
    assert [str(each) for each in winners] == [read_lease(locate(place)).holder]
    assert find_lighthouse(locate(place)).port == 9000 + winners[0]


@pytest.mark.integration
def test_the_owner_file_of_a_lost_host_lapses(url, monkeypatch):
    monkeypatch.setattr(owners, "LAPSED_S", 0.2)
    storage, name = storage_at(locate(url)), f"{owners.OWNERS}/lost.json"
    storage.put(name, msgspec.json.encode(owners._Owner(OTHER_JOB, "lost-host", 1)))
    owners.check_owner(locate(url), JOB)
    assert storage.names(owners.OWNERS) == []


@pytest.mark.integration
def test_a_server_that_is_killed_during_an_upload_damages_no_checkpoint(url, server):
    data = os.urandom(MIB) * 40

    def read(chunk):
        yield data[: 20 * MIB]
        if restart.ident is None:
            server.kill()
            restart.start()
        yield data[20 * MIB :]

    save(url, 1)
    restart, directory = threading.Thread(target=server.start), CheckpointDirectory(locate(url), JOB)
    try:
        directory.write(part_of(2, len(data)), read, 2)
    except OSError:  # the server may forget the upload
        restart.join()
        assert steps(url) == [1]
        save(url, 2, data)
    restart.join()
    assert (load(url, 1), load(url, 2) == data) == (ONE, True)


def test_a_write_whose_connection_was_reset_is_repeated(place):
    failures = [ConnectionError("reset")]

    def read(chunk):
        if failures:
            raise failures.pop()
        yield ONE

    assert CheckpointDirectory(locate(place), JOB).write(part_of(1), read, 2) and load(place, 1) == ONE


@pytest.mark.integration
def test_an_unreachable_server_gives_one_message_for_every_request(url, monkeypatch):
    with closing(ReservedPort()) as unused:
        monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint := f"http://127.0.0.1:{unused.port}")
        storage, messages = storage_at(locate(url), retry_s=0.2), set()
        for request in (storage.names, lambda: storage.put("name", b"")):
            with pytest.raises(ConnectionError, match=f"^{endpoint}: ") as caught:
                request()
            messages.add(str(caught.value))
    assert len(messages) == 1


@pytest.mark.integration
@pytest.mark.parametrize("status", [400, 403, 429, 500, 503])
def test_only_a_server_that_is_busy_or_broken_counts_as_a_failure_that_may_pass(url, monkeypatch, status):
    class Refuser(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_error(status)

    with HTTPServer(("127.0.0.1", 0), Refuser) as refuser:
        threading.Thread(target=refuser.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{refuser.server_port}")
        with pytest.raises(OSError) as caught:
            storage_at(locate(url), retry_s=0.05).names()
        refuser.shutdown()
    assert failures.may_pass(caught.value) == (status >= 429)


def test_a_trainer_repeats_a_request_that_may_pass_and_never_calls_it_a_usage_error(monkeypatch):
    def fail(*codes):
        errors = [OSError(code, os.strerror(code)) for code in codes]
        return failures.use_directory("run", Mock(side_effect=[*errors, "done"]))

    assert fail(errno.ESTALE, errno.EIO) == "done"
    with pytest.raises(UsageError, match=r"'run': .*Permission denied"):
        fail(errno.ESTALE, errno.EACCES)
    monkeypatch.setattr(failures, "RETRY_S", -1.0)
    with pytest.raises(CheckpointError, match="Stale"):
        fail(errno.ESTALE)


@pytest.mark.integration
def test_throttled_and_dropped_requests_are_repeated(url, server, monkeypatch):
    """A proxy answers every fourth request with SlowDown, and drops the first answer to a commit."""
    counts = {"requests": 0, "commits": 0}

    def serve(client):
        with client, client.makefile("rb") as stream, socket.create_connection(server.address) as upstream:
            head = b"".join(iter(lambda: (line := stream.readline()).strip() and line, b""))
            length = head.lower().partition(b"content-length:")[2].split()[:1] or [0]
            body = stream.read(int(length[0]))
            counts["requests"] += 1
            if counts["requests"] % 4 == 0:
                client.sendall(b"HTTP/1.1 503 Slow Down\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
                return
            upstream.sendall(head + b"Connection: close\r\n\r\n" + body)
            answer = b"".join(iter(lambda: upstream.recv(MIB), b""))
            counts["commits"] += (is_commit := b"if-none-match" in head.lower())
            if not (is_commit and counts["commits"] == 1):
                client.sendall(answer)

    def accept():
        while (client := listener.accept()[0]) and not done.is_set():
            threading.Thread(target=serve, args=(client,), daemon=True).start()
        client.close()

    done = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        (thread := threading.Thread(target=accept, daemon=True)).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{listener.getsockname()[1]}")
        try:
            assert save(url, 1) and load(url, 1) == ONE
        finally:
            done.set()
            socket.create_connection(listener.getsockname()).close()
            thread.join()
    assert counts["commits"] == 2


@pytest.mark.parametrize("size", [0, 1 << 30, 200 << 30, 5 << 40])
def test_uploads_stay_within_the_limits_of_s3(size):
    part_bytes, _ = bucket.part_plan(size)
    assert 5 * MIB <= part_bytes <= 5 << 30 and size / part_bytes < 10_000


@pytest.mark.parametrize("text", ["s3://b/a/run", "gs://b", "az://b/run"])
def test_a_url_keeps_its_slashes_in_every_option(text, monkeypatch):
    monkeypatch.setattr(locations, "require_obstore", lambda _: None)
    options = CheckpointOptions.pop_from({"checkpoint_dir": f"{text}/"})
    assert {str(options.checkpoint_dir), absolute(text), values.directory(f"{text}/")} == {text}


@pytest.mark.parametrize(
    "value", ["s3://", "s3://b//run", "s3://b/../run", "ftp://b/run", Path("s3://b/run")]
)
def test_an_invalid_url_is_rejected(value):
    with pytest.raises(UsageError, match=r"checkpoint_dir .*s3://"):
        CheckpointOptions.pop_from({"checkpoint_dir": value})


def test_a_url_without_obstore_names_the_extra(monkeypatch):
    monkeypatch.setattr(bucket, "find_spec", lambda _: None)
    with pytest.raises(UsageError, match=r"\.\[bucket\]"):
        locate("s3://b/run")
