"""SIGTERM to every process leaves a loader's workers running, and a dataset's own programs still get it."""

from __future__ import annotations

import os
import signal
import subprocess

import pytest

torch = pytest.importorskip("torch")

from procguard import Checkpointer  # noqa: E402


class Signaled(torch.utils.data.Dataset):
    def __len__(self):
        return 1

    def __getitem__(self, index):
        with subprocess.Popen(["sleep", "30"]) as program:
            program.terminate()
        assert os.waitstatus_to_exitcode(os.system("kill $$")) == -signal.SIGTERM  # noqa: S605
        os.kill(os.getpid(), signal.SIGTERM)
        return program.returncode


@pytest.mark.parametrize("is_followed", [True, False])
def test_a_worker_survives_a_sigterm_that_is_not_from_the_training_process(tmp_path, is_followed):
    loader = torch.utils.data.DataLoader(Signaled(), num_workers=1)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with Checkpointer(tmp_path, model, optimizer, loader=[loader] if is_followed else []) as checkpointer:
        for _ in checkpointer.epochs(1):
            codes = []
            for batch in loader:
                codes.append(batch.item())
                optimizer.step()
    assert codes == [-signal.SIGTERM] and loader.worker_init_fn is None
