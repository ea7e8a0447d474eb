"""The fuzzer that sends malformed network traffic to a running lighthouse, the coordination server.

The fuzzer uses raw TCP sockets and its own implementation of ZMTP, the ZeroMQ wire protocol.
"""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from random import Random

import pytest
import zmq

from stress.fuzz import zmtp
from tests.harness.process import REPOSITORY
from tests.harness.waiting import LONG_DEADLINE_S

pytestmark = pytest.mark.slow

SMALL = ("--frames=6000", "--strangers=100", "--storm=200", "--subscribers=50")


@pytest.mark.release
def test_the_lighthouse_keeps_working_during_a_short_fuzzing_run() -> None:
    """The lighthouse must have no internal errors and bounded memory growth.

    A job that trains during the run must lose no steps, and no healthy replica may be reported as failed.
    """
    command = [
        sys.executable,
        "-m",
        "stress.fuzz.live",
        *SMALL,
        "--kills=1",
        "--members=2",
        "--rate=2000",
        "--json",
    ]
    ran = subprocess.run(
        command, cwd=REPOSITORY, capture_output=True, text=True, timeout=LONG_DEADLINE_S, check=False
    )
    assert ran.stdout, ran.stderr
    report = json.loads(ran.stdout)
    assert [target for target in report["targets"] if not target["met"]] == []
    assert ran.returncode == 0
    assert "crash, under the flood" in {case["name"] for case in report["cases"]}


@pytest.mark.core
def test_the_fuzzer_generates_varied_invalid_handshakes_with_and_without_a_valid_greeting() -> None:
    rng = Random(1)
    variants = {zmtp.invalid_handshake(rng) for _ in range(500)}
    assert len(variants) > 200
    assert any(words.startswith(zmtp.GREETING) for words in variants)
    assert any(not words.startswith(zmtp.SIGNATURE) for words in variants)


@pytest.mark.core
def test_the_fuzzer_generates_varied_invalid_traffic_to_send_after_the_handshake() -> None:
    rng = Random(1)
    assert len({zmtp.invalid_traffic(rng) for _ in range(500)}) > 400


@pytest.mark.core
def test_zmtp_frames_use_a_one_byte_length_up_to_255_bytes_and_an_eight_byte_length_above() -> None:
    assert zmtp.frame(b"x" * 255) == b"\x00\xff" + b"x" * 255
    assert zmtp.frame(b"x" * 256) == b"\x02" + (256).to_bytes(8, "big") + b"x" * 256
    assert len(zmtp.GREETING) == 64


@pytest.mark.core
def test_a_real_zeromq_publisher_accepts_the_fuzzers_raw_socket_handshake_and_subscription() -> None:
    with zmq.Context() as context, context.socket(zmq.XPUB) as publisher:
        publisher.linger = 0
        port = publisher.bind_to_random_port("tcp://127.0.0.1")
        with socket.create_connection(("127.0.0.1", port)) as connection:
            zmtp.shake_hands(connection, b"SUB")
            connection.sendall(zmtp.frame(b"\1job\0"))
            assert publisher.poll(30_000)
            assert publisher.recv() == b"\1job\0"
