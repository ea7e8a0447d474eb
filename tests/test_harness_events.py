"""The harness finds a script's events, whatever else shares its log."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from tests.harness.process import Process

ENDED = '{"event": "ended", "weights": {"sum": 1}}'


def process_with(log):
    return Process(SimpleNamespace(pid=0), log)


@pytest.mark.parametrize(
    ("output", "count"),
    [
        pytest.param(f"{ENDED}\n", 1, id="alone"),
        pytest.param(f"{ENDED}Peer departure received: replica replica0\n\n", 1, id="before a log line"),
        pytest.param(f" 50%|#####     |{ENDED}\n", 1, id="after a progress bar"),
        pytest.param(f"{ENDED}{ENDED}\n\n", 2, id="before another event"),
        pytest.param(f'    print(json.dumps({{"event": name}}))\n{ENDED}\n', 1, id="after a traceback"),
    ],
)
def test_an_event_is_found_among_other_output(tmp_path, output, count):
    log = tmp_path / "log"
    log.write_text(output)
    assert process_with(log).events == [{"event": "ended", "weights": {"sum": 1}}] * count


def test_an_event_is_read_once_when_its_line_is_complete(tmp_path):
    log = tmp_path / "log"
    process = process_with(log)
    log.write_text(ENDED[:20])
    assert process.events == []
    log.write_text(f"{ENDED}\n")
    assert len(process.events) == 1
    log.write_text(f"{ENDED}\n{ENDED}\n")
    assert len(process.events) == 2
