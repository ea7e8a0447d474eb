"""A real PyTorch job on any number of nodes, which must end with the weights of one plain PyTorch process.

A test starts nodes, injects faults, and calls ``finish``. ``tests/test_real_nodes.py`` has examples.
"""

from __future__ import annotations

import json

import pytest

from tests.harness.job import Job
from tests.harness.process import REPOSITORY
from tests.harness.waiting import LONG_DEADLINE_S

SCRIPT = """
import json, os, time, torch
from pathlib import Path
from stress.nemesis import problem
from procguard.adapters.torch import prepare

replica, rank, restarts = (
    int(os.environ.get(name, 0)) for name in ("REPLICA_GROUP_ID", "RANK", "TORCHELASTIC_RESTART_COUNT")
)
features, targets, module = problem.build()
optimizer, scheduler = problem.optimize(module)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(features, targets), problem.BATCH)
manager, model, optimizer, loader = prepare(
    module, optimizer, loader, scheduler, global_batch_size=problem.GLOBAL_BATCH, seed_micro_batches=True,
    checkpoint_dir=os.environ.get("PROCGUARD_CHECKPOINT_DIR", "checkpoints"),
)
for step in manager.steps(10**6):
    optimizer.zero_grad()
    batches = loader.micro_batches()
    for inputs, labels in batches:
        (torch.nn.functional.mse_loss(model(inputs), labels) / len(batches)).backward()
    model.clip_grad_norm_(problem.MAX_NORM)
    if not optimizer.step():
        continue
    with open("steps", "a") as steps:
        steps.write(f"{manager.current_step()} {manager.num_participants()}\\n")
    for fault in sorted(Path().glob("fault-*")):
        when, code = json.loads(fault.read_text())
        if not os.path.exists(f"done-{fault}") and eval(when):
            Path(f"done-{fault}").touch()
            exec(code)
    if os.path.exists("last-step") and manager.current_step() >= int(Path("last-step").read_text()):
        break
    time.sleep(0.05)
manager.shutdown()
weights = torch.cat([each.detach().flatten() for each in module.parameters()]).tolist()
Path(f"final-{replica}-{rank}.json").write_text(json.dumps([manager.current_step(), weights]))
"""
STEPS_TO_CONFIRM = 3
STEPS_TO_FINISH = 10


class Training(Job):
    deadline_s = LONG_DEADLINE_S

    def __init__(self, directory):
        super().__init__(directory, PYTHONPATH=REPOSITORY)

    def node(self, *options, **keywords):
        """Start a launcher. The keywords are those of ``Job.launch``."""
        return self.launch(SCRIPT, *options, **keywords)

    def inject(self, code, when):
        """Make a rank run ``code`` once, after the first step at which the expression ``when`` is true.

        Both can use the script's variables, such as ``replica``, ``rank``, ``step`` and ``restarts``. Returns
        a function that tells whether it has happened.
        """
        name = f"fault-{len(list(self.directory.glob('fault-*'))):03d}"
        self.write(name, json.dumps([when, code]))
        return (self.directory / f"done-{name}").exists

    def commits(self):
        """Return the step and the number of replicas of each commit on each rank."""
        return [tuple(map(int, line.split())) for line in self.lines("steps")]

    def await_steps(self, replicas, count=STEPS_TO_CONFIRM, within_s=None):
        """Wait until ``count`` more steps have been committed, each by exactly this many replicas."""
        known = len(self.commits())

        def has_trained():
            return len({step for step, size in self.commits()[known:] if size == replicas}) >= count

        self.until(has_trained, f"{replicas} replicas commit {count} steps", within_s)

    def finish(self, nodes, ranks):
        """End the job. ``nodes`` must exit with 0, and ``ranks`` ranks must have the reference's weights."""
        self.write("last-step", str(max(self.commits())[0] + STEPS_TO_FINISH))
        assert self.wait(nodes) == [0] * len(nodes), self.logs()
        finals = [json.loads(path.read_text()) for path in self.directory.glob("final-*.json")]
        assert len(finals) == ranks, self.logs()
        for step, weights in finals:
            assert weights == pytest.approx(reference(step), abs=1e-8), f"wrong weights at step {step}"


def reference(step):
    import torch

    from stress.nemesis.reference import Reference

    dtype, threads = torch.get_default_dtype(), torch.get_num_threads()
    try:
        return Reference().weights(step)
    finally:
        torch.set_default_dtype(dtype)
        torch.set_num_threads(threads)
