"""A job on ``Hosts`` whose checkpoint directory is in a MinIO server on their switch."""

from __future__ import annotations

import json
import re
import shutil
import time
import warnings
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any

from procguard.lighthouse.node_list import RENEWALS_REMEMBERED
from stress.nemesis.bucket.minio import BUCKET, Minio
from stress.nemesis.directory import Directory
from stress.nemesis.network import SWITCH_ADDRESS
from stress.nemesis.node_loss.job import NodeJob
from stress.nemesis.oracle import TOLERANCE

PREFIX = "run"
URL = f"s3://{BUCKET}/{PREFIX}"
BALLAST_BYTES = 20 << 20
OUTAGES_S = {"outage": (1.0, 5.0), "long-outage": (20.0, 30.0)}


class BucketJob(NodeJob):
    """Moves this process into the switch's network, from where it reads the bucket with a plain client."""

    def __init__(self, directory: Directory, stack: ExitStack) -> None:
        super().__init__(directory, stack)
        self._hosts.network.enter_switch()
        self._server = Minio(directory.path / "minio", SWITCH_ADDRESS)
        self._server.use_in_this_process()  # the hosts inherit the environment
        self._server.start()
        self._client, self._checkpoint_dir = self._server.client(), URL
        self._verified: set[int] = set()
        self._fenced_until = 0
        # PyTorch takes seconds to import. Later, checkpoints would be rotated out before they were checked.
        import torch.distributed.checkpoint  # noqa: F401

        from stress.nemesis.reference import Reference

        self._reference = Reference()

    def inject(self, fault: str) -> None:
        """Inject a fault of ``schedule``, and check that an intact checkpoint follows it."""
        if fault == "race":
            self._race()
        elif fault in OUTAGES_S:
            self._outage(fault)
        else:
            super().inject(fault)
            self._fenced_until = self._lease().get("number", 0) + RENEWALS_REMEMBERED + 1
        self._await_checkpoint(self.step())

    def check_end(self) -> None:
        """The last step is saved, and no upload is left behind as a checkpoint that cannot be read."""
        last = self.record.last_step
        self.check(last in self._steps(), f"step {last} is not among the checkpoints {self._steps()}")
        self._verify_all()

    def _outage(self, fault: str) -> None:
        if fault == "long-outage":
            # Until then, the lighthouse must pause the job, because the lost node could be taking over.
            self.wait(lambda: self._lease().get("number", 0) > self._fenced_until, "the fence to end", 1.0)
        self._next_episode(fault)
        self._pause_until(bool, "an upload to begin")
        self.log("killing MinIO")
        self._server.kill()
        self._resume_uploads()
        since = time.monotonic()
        self.sleep(self.random.uniform(*OUTAGES_S[fault]))
        self.wait(lambda: len({each.step for each in self._commits(since)}) > 2, "steps during the outage")
        self.log("restarting MinIO")
        self._server.start()
        self._verify_all()
        self.recover()
        self.check(not self.events("start"), "a trainer was restarted")

    def _race(self) -> None:
        self._next_episode("race")
        began = time.monotonic()
        while True:
            paused = self._pause_until(lambda steps: len(steps) > 1, "two replicas to upload")
            self._resume_uploads()
            self.log(f"steps that the replicas write concurrently: {paused}")
            self._await_checkpoint(max(paused.values()))
            # A replica that was still busy with the previous checkpoint writes a later step. Then try again.
            if any(list(paused.values()).count(step) > 1 for step in self._verified):
                return
            if time.monotonic() - began > self.plan.settings.timeout_s:
                self.check(False, "no step that two replicas wrote was published")
                return

    def _next_episode(self, fault: str) -> None:
        self.recover()
        self.episode.ended = time.monotonic()
        self.begin(fault)
        self.episode.holders = set().union(*self._training.values())

    def _pause_until(self, condition: Callable[[dict[int, int]], object], what: str) -> dict[int, int]:
        """Pause all uploads midway, and return the step of each replica that is paused."""

        def paused() -> dict[int, int]:
            reports = (path.suffix[1:].split("-") for path in self.directory.path.glob("pause.*"))
            return {int(replica): int(step) for step, replica, _ in reports}

        for path in self.directory.path.glob("pause.*"):
            path.unlink()
        self.directory.pause.touch()
        self.wait(lambda: condition(paused()), what)
        return paused()

    def _resume_uploads(self) -> None:
        self.directory.pause.unlink()

    def _await_checkpoint(self, step: int) -> None:
        self.wait(lambda: max(self._steps(), default=0) >= step, f"a checkpoint of step {step} or later", 0.5)
        self._verify_all()

    def _steps(self) -> list[int]:
        names = (each["path"] for each in self._client.list_with_delimiter(PREFIX)["objects"])
        return sorted(int(match[1]) for name in names if (match := re.search(r"step-(\d+)\.json$", name)))

    def _verify_all(self) -> None:
        for step in sorted(set(self._steps()) - self._verified):
            try:
                is_right = self._equals_reference(step)
            except BaseException as error:  # DCP's exception is not an ``Exception``
                if isinstance(error, (SystemExit, KeyboardInterrupt)):
                    raise
                self.check(step not in self._steps(), f"cannot load the checkpoint of step {step}: {error}")
            else:
                self.check(is_right, f"the checkpoint of step {step} differs from plain PyTorch")
                self.log(f"loaded the checkpoint of step {step}")
                self._verified.add(step)

    def _equals_reference(self, step: int) -> bool:
        """Download a checkpoint, and read it with stock ``dcp.load``."""
        import torch
        import torch.distributed.checkpoint as dcp

        from stress.nemesis import problem

        copy, model = self.directory.path / "download", problem.build()[2]
        shutil.rmtree(copy, ignore_errors=True)
        self._server.download(f"{PREFIX}/{self._read(f'{PREFIX}/step-{step:09d}.json')['directory']}", copy)
        ballast = torch.zeros(BALLAST_BYTES, dtype=torch.uint8)
        state = {"model": model.state_dict(), "state": {"user": {"ballast": ballast}}}
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # DCP warns about loading in a single process
            dcp.load(state, checkpoint_id=copy)
        weights = torch.cat([each.detach().flatten() for each in model.parameters()])
        error = (weights - torch.tensor(self._reference.weights(step))).abs().max()
        return bool(error < TOLERANCE and (ballast == 1).all())

    def _read(self, path: str) -> Any:
        return json.loads(bytes(self._client.get(path).bytes()))

    def _lighthouse_host(self) -> str | None:
        return self._lease().get("host")

    def _lease(self) -> dict[str, Any]:
        records = self._client.list_with_delimiter(f"{PREFIX}/.procguard-lease")["objects"]
        for path in sorted(
            (each["path"] for each in records if each["path"].endswith(".json")), reverse=True
        ):
            with suppress(FileNotFoundError):  # already pruned
                return dict(self._read(path))
        return {}
