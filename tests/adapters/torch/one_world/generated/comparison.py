"""Draws a training, interrupts it, and compares it with the plain framework.

An *example* is a dictionary of the choices that differ from the defaults. A *front end* is a module with
``CHOICES`` and ``train(example, attempt)``, which returns the training's result.
"""

from __future__ import annotations

import gc
import io
import logging
import os
import random
import signal
import tempfile
import warnings
import zlib
from contextlib import ExitStack, closing, contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy as np
import torch
import torch._dynamo  # the first optimizer would import it, which draws random numbers
from torch import nn
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter

from procguard.adapters.torch.state.data.other_loaders import OtherLoaders
from procguard.exit_codes import STOPPED
from procguard.snapshots.server.core import SnapshotServer
from tests.adapters.torch.one_world.generated import sources

FRONT_ENDS = ("checkpointer", "lightning", "transformers")
SHARE_WITH_WORKERS = 0.1
"""Forking them costs more than the rest of an example."""
ALARMS = ("cannot be restored", "another order", "other contents", "unprotected", "has changed", ", but")
BROKEN_UPSTREAM = "cannot be restored: SpikeDetection (loading its state raised"
"""That callback's own ``load_state_dict`` fails in Lightning 2.6, so the warning is right."""
CAVEAT = "a resume may train on other batches"


class Crash(BaseException):
    pass


class Rejected(Exception):
    """The plain framework does not accept the example, or trains too little to be interrupted."""


class Event(NamedTuple):
    kind: str
    step: int
    detail: Any


class Attempt:
    """One process of a job.

    Attributes:
        options: the checkpoint options, or None for the plain framework.
        now: a clock that advances by one second per batch, and has another origin in each attempt.
    """

    def __init__(self, directory, options=None, fault=None, now=0.0):
        self.directory = directory
        self.options = options
        self.now = now
        self.events = []
        self._readings = 0
        self._fault = fault

    def read_fine_clock(self):
        self._readings += 1
        return self.now + self._readings / 1024

    def record(self, kind, step, detail=None):
        event = Event(kind, step, detail)
        self.events.append(event)
        if kind == "batch":
            self.now += 1
        if self._fault == ("crash", event):
            raise Crash
        if self._fault == ("stop", event):
            assert callable(signal.getsignal(signal.SIGTERM)), "the signal would end the tests"
            signal.raise_signal(signal.SIGTERM)


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(5, 4)
        self.body = nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.2))
        self.head = nn.Linear(4, 2)

    def get_input_embeddings(self):
        return self.embedding

    def forward(self, x, input_ids, labels=None):
        logits = self.head(self.body(x + self.embedding(input_ids).sum(1)))
        if labels is None:
            return {"logits": logits}
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


def checksum(*tensors):
    return zlib.crc32(repr([tensor.tolist() for tensor in tensors]).encode())


def draw(front_end, seed):
    generator = random.Random(f"{front_end.__name__} {seed}")
    example = {}
    for choices, share in ((sources.CHOICES, 0.5), (front_end.CHOICES, generator.choice([0.1, 0.25, 0.4]))):
        example |= {name: generator.choice(choices[name]) for name in choices if generator.random() < share}
    if generator.random() < 0.65:
        example["form"] = generator.choice(list(sources.FORMS))
    if generator.random() < SHARE_WITH_WORKERS:
        example["workers"] = generator.choice(sources.WORKERS)
        if example.get("form") == "stream" and "persistent_workers" in example["workers"]:
            # With several, two plain runs can differ if the loop leaves a pass early.
            example["workers"] = example["workers"] | {"num_workers": 1}
    example["snapshot_every"] = generator.choice([1, 2, 3])
    shares = sorted(round(generator.uniform(0, 0.99), 2) for _ in range(generator.choice([1, 2])))
    example["faults"] = [(generator.choice(["crash", "stop"]), share) for share in shares]
    for pair in getattr(front_end, "CONFLICTS", ()):
        if example.keys() >= set(pair):
            del example[generator.choice(pair)]
    return example


def compare(front_end, example):
    """Raises ``AssertionError`` if a user could tell the interrupted training from the plain one."""
    with tempfile.TemporaryDirectory() as root, captured_messages() as messages:
        plain = Attempt(Path(root, "plain"))
        try:
            expected = run(front_end, example, plain)
        except Exception as error:  # noqa: BLE001  # some combinations break the framework itself
            raise Rejected(repr(error)) from None
        if sum(event.kind == "batch" for event in plain.events) < 2:
            raise Rejected("too short")
        with closing(SnapshotServer()) as server, patch.dict(os.environ, server.environment):
            result = run_with_faults(front_end, example, Path(root, "job"), plain.events)
    for key, value in expected.items():
        assert result[key] == value, f"{key} is {result[key]}, not {value}"
    allowed = [BROKEN_UPSTREAM, CAVEAT] if example.get("form") in sources.WITH_CAVEAT else [BROKEN_UPSTREAM]
    for message in messages:
        assert any(text in message for text in allowed) or not any(text in message for text in ALARMS), (
            message
        )


def run_with_faults(front_end, example, directory, expected):
    every = example.get("snapshot_every", 1)
    options = {"snapshot_every": every}
    faults = [(kind, expected[int(share * len(expected))]) for kind, share in example.get("faults", ())]
    reached = 0
    for number, fault in enumerate([*faults, None]):
        attempt = Attempt(directory, options, fault, now=(5000.0, 100.0, 9000.0)[number])
        result = None
        try:
            result = run(front_end, example, attempt)
        except Crash:
            pass
        except SystemExit as stop:
            assert stop.code == STOPPED
        reached = check_continuation(expected, reached, attempt.events, every)
        if result is not None:
            break
    assert reached == len(expected), f"the job ends before {expected[reached]}"
    return result


def check_continuation(expected, reached, events, every):
    """Require that ``events`` continue the first ``reached`` expected ones. Return how far they get."""
    if not events:
        return reached
    starts = [index for index, event in enumerate(expected[: reached + 1]) if event == events[0]]
    assert starts, f"after {expected[max(0, reached - 2) : reached + 1]}, the job resumes with {events[0]}"
    start = starts[-1]
    for event, wanted in zip(events, [*expected[start:], None], strict=False):
        assert event == wanted, f"the attempt that begins with {events[0]} has {event}, not {wanted}"
    repeated = {event.step for event in expected[start:reached] if event.kind == "batch"}
    assert len(repeated) <= every + 1, f"the job repeats the steps {repeated}"
    return start + len(events)


def run(front_end, example, attempt):
    torch.manual_seed(0)
    random.seed(0)
    np.random.seed(0)
    with as_own_process():
        result = front_end.train(example, attempt)
        return result | {"random numbers": [torch.rand(()).item(), random.random(), np.random.rand()]}


@contextmanager
def as_own_process():
    """Undo a training's global settings, and stop its workers, which takes seconds inside a collection."""
    handler = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    gc.freeze()
    gc.disable()
    try:
        # A resumed job keeps the states of evaluation loaders that it has not read yet, even after training.
        with patch.dict(os.environ), torch.enable_grad(), patch.object(OtherLoaders, "current", None):
            yield
    finally:
        for value in gc.get_objects():
            if issubclass(type(value), _MultiProcessingDataLoaderIter):
                value._shutdown_workers()
        torch.use_deterministic_algorithms(False)
        signal.signal(signal.SIGTERM, handler)
        gc.collect()
        gc.enable()
        gc.unfreeze()


@contextmanager
def captured_messages():
    messages = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: messages.append(record.getMessage())
    logger = logging.getLogger("procguard")
    with ExitStack() as stack:
        stack.enter_context(patch.object(logger, "handlers", [handler]))
        stack.enter_context(redirect_stdout(io.StringIO()))
        stack.enter_context(redirect_stderr(io.StringIO()))
        stack.enter_context(warnings.catch_warnings())
        warnings.simplefilter("ignore")
        yield messages
