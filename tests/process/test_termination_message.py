"""``termination_message`` extracts a one-line cause of failure from the stderr of an exited process.

The torchrun samples are real output of torchrun 2.13.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.process.termination_message import LENGTH_MAX, termination_message

SAMPLES = Path(__file__).parent / "stderr"


@pytest.mark.parametrize(
    ("sample", "expected_message"),
    [
        ("kill", "rank 1 killed by SIGKILL"),
        ("exit", "rank 1 exited with code 3"),
        ("raise", "rank 1 exited with code 1: ValueError: loss is nan"),
        ("dist-raise", "rank 1 exited with code 1: ValueError: loss is nan"),
        (
            "record",
            "rank 1 exited with code 1: RuntimeError: CUDA out of memory. Tried to allocate 2.00 GiB",
        ),
        ("one", "rank 0 exited with code 1: ValueError: loss is nan"),
    ],
)
def test_first_failed_rank_and_its_exit_reason_are_extracted_from_torchrun_output(
    sample: str, expected_message: str
) -> None:
    assert termination_message((SAMPLES / f"torchrun-{sample}.txt").read_bytes()) == expected_message


def test_message_names_the_host_of_the_failed_rank_if_it_is_not_localhost() -> None:
    sample = (
        (SAMPLES / "torchrun-kill.txt").read_bytes().replace(b"host      : localhost", b"host      : node7")
    )
    assert termination_message(sample) == "rank 1 on node7 killed by SIGKILL"


def test_exception_is_omitted_if_torchrun_output_has_several_tracebacks() -> None:
    """With several tracebacks, the exception could belong to a rank other than the one that failed first."""
    sample = (SAMPLES / "torchrun-raise.txt").read_bytes()
    traceback = sample[sample.index(b"Traceback") : sample.index(b"W1217 17:25:15.463")]
    assert termination_message(sample.replace(traceback, 2 * traceback)) == "rank 1 exited with code 1"


PROGRAMS = {
    "raise ValueError('x')": "ValueError: x",
    "raise KeyError": "KeyError",
    "try: {}['x']\nexcept KeyError as e: raise RuntimeError('no such\\nkey') from e": "RuntimeError: no such",
    "import json; json.loads('')": "JSONDecodeError: Expecting value: line 1 column 1 (char 0)",
    "raise ValueError('\\x1b[31mred\\x1b[0m \\x07 \\u202e bell')": "ValueError: red bell",
    "def f(": "SyntaxError: '(' was never closed",
    "import argparse; argparse.ArgumentParser(prog='a').parse_args('b')": "a: error: "
    "unrecognized arguments: b",
    "class A:\n def __del__(self): raise OSError('late')\na = A(); raise ValueError('x')": "ValueError: x",
    # Programs whose stderr does not explain the exit:
    "import sys; sys.exit(3)": "",
    "import sys; print('all is well', file=sys.stderr); sys.exit(1)": "",
    "import sys, threading\nt = threading.Thread(target=lambda: 1 / 0); t.start(); t.join(); sys.exit(1)": "",
    "import logging, sys\ntry: 1 / 0\nexcept Exception: logging.exception('got over it')\n"
    "for step in range(20): logging.error('step')\nsys.exit(1)": "",
}


@pytest.mark.parametrize("program", PROGRAMS)
def test_message_is_the_error_that_terminated_a_python_program_or_empty_if_there_is_none(
    program: str,
) -> None:
    ended = subprocess.run([sys.executable, "-c", program], check=False, capture_output=True, timeout=60)
    assert ended.returncode != 0
    assert termination_message(ended.stderr) == PROGRAMS[program]


def test_nccl_errors_are_extracted() -> None:
    error = (
        "torch.distributed.DistBackendError: NCCL error in: ../NCCL.cpp:9, unhandled system error, NCCL 2.27"
    )
    traceback = 'Traceback (most recent call last):\n  File "train.py", line 1, in <module>\n'
    after = "ncclSystemError: a system call failed\nLast error:\nno route to host\n"
    assert termination_message(f"{traceback}{error}\n{after}".encode()) == (
        "DistBackendError: NCCL error: unhandled system error, NCCL 2.27"
    )
    aborted = (
        "terminate called after throwing an instance of 'c10::DistBackendError'\n"
        "  what():  [PG ID 0 Rank 3] Process group watchdog thread terminated with exception: "
        "[Rank 3] Watchdog caught collective operation timeout\n"
        "Exception raised from checkTimeout (most recent call first):\nframe #0: c10::Error::Error + 0x96\n"
    )
    assert termination_message(aborted.encode()) == "[Rank 3] Watchdog caught collective operation timeout"


def test_long_message_is_truncated() -> None:
    traceback = b'Traceback (most recent call last):\n  File "train.py"\nValueError: ' + b"long " * 1000
    message = termination_message(traceback)
    assert len(message) <= LENGTH_MAX
    assert message.endswith("…")


LINES = st.sampled_from(
    [
        b"Traceback (most recent call last):",
        b"Root Cause (first observed failure):",
        b"  rank      : 1 (local_rank: 1)",
        b"  exitcode  : -999999 (pid: 1)",
        b"  traceback : Traceback (most recent call last):",
        b"E1 x 1 api.py] failed (exitcode: 1) local_rank",
        b"terminate called after throwing an instance of 'x'",
        b"ValueError: x",
        b"  ",
        b"",
    ]
)


@given(st.lists(LINES | st.binary(max_size=20), max_size=12))
def test_any_stderr_content_yields_one_printable_line_of_bounded_length(lines: list[bytes]) -> None:
    message = termination_message(b"\n".join(lines))
    assert message.isprintable()
    assert len(message) <= LENGTH_MAX


def test_an_abort_by_the_watchdog_of_nccl2_has_its_reason():
    stderr = (
        b"[rank0]:[E102 ProcessGroupNCCL.cpp:638] [TC][rank=0][name=0] Aborting process on rank 0 due to "
        b"error - timeout watchdog detected operation error\n"
        b"[rank0]:[E102 FlightRecorderHook.cpp:600] FlightRecorderHook: dumping trace on collective failure\n"
    )
    assert termination_message(stderr) == "NCCL error - timeout watchdog detected operation error"
