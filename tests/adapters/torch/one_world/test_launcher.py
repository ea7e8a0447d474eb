"""The documented command lines, on two nodes and with replicas of two ranks."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.adapters.torch.one_world.worlds import VARIABLES, results_in
from tests.harness.job import TORCHRUN
from tests.harness.ports import reserve_ports
from tests.harness.waiting import LONG_DEADLINE_S

pytest.importorskip("transformers")
pytestmark = [pytest.mark.integration, pytest.mark.release]


def test_two_nodes_survive_a_kill_and_end_like_torchrun(job):
    script = Path(__file__).with_name("transformers_script.py")
    plain, observed = job.directory / "plain", job.directory / "observed"
    plain.mkdir()
    observed.mkdir()
    job.launch(
        script, "--standalone", "--nproc-per-node=2", launcher=TORCHRUN, cwd=plain, **VARIABLES
    ).finish()
    options = "--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={reserve_ports()}"
    options += "--checkpoint-dir=run", "--auto-prepare"
    nodes = [
        job.launch(script, *options, f"--node-rank={node}", cwd=observed, FAULTS="SIGKILL:9", **VARIABLES)
        for node in range(2)
    ]
    assert job.wait(nodes) == [0, 0], job.logs()
    assert (observed / "SIGKILL:9").exists() and results_in(observed) == results_in(plain)


@pytest.mark.parametrize("lost", [0, 1])
def test_a_spare_replaces_a_lost_ddp_node_and_ends_like_torchrun(job, lost):
    """Each rank has its own generators, batch norm statistics and data position."""
    script = Path(__file__).with_name("transformers_script.py")
    plain, observed = job.directory / "plain", job.directory / "observed"
    plain.mkdir()
    observed.mkdir()
    job.launch(
        script, "--standalone", "--nproc-per-node=2", launcher=TORCHRUN, cwd=plain, **VARIABLES
    ).finish()
    options = "--nnodes=2", "--checkpoint-dir=run", "--auto-prepare", "--local-addr=127.0.0.1"
    options += (f"--rdzv-conf=lighthouse_port={reserve_ports()}",)

    def node(rank):
        return job.launch(
            script, *options, f"--node-rank={rank}", cwd=observed, FAULTS="SIGSTOP:9", **VARIABLES
        )

    nodes = [node(0), node(1)]
    job.until((observed / "SIGSTOP:9").exists, within_s=LONG_DEADLINE_S)
    nodes.pop(lost).lose()
    nodes.append(node(lost))
    assert job.wait(nodes) == [0, 0], job.logs()
    assert "Resuming from" in job.logs() and results_in(observed) == results_in(plain), job.logs()


REPLICATED = """
import json, os, torch, torch.distributed as dist
from safetensors.torch import load_file
from transformers import Trainer, TrainingArguments
from procguard.adapters.auto import auto_prepare

auto_prepare(min_replica_size=2)  # one replica could finish these few steps before the other has started

class OwnShare:
    def __len__(self):
        return 32 // dist.get_world_size() // 2
    def __iter__(self):
        return (batch.tolist() for batch in torch.arange(32)[dist.get_rank()::dist.get_world_size()].split(2))

class Mine(Trainer):
    def get_train_dataloader(self):
        return torch.utils.data.DataLoader(self.train_dataset, batch_sampler=OwnShare())

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        if self.training:
            seen.extend(labels.tolist())
            dist.all_reduce(torch.ones(1))  # the collective
        return {"loss": (super().forward(x) - 1).square().mean()}

torch.manual_seed(0)
seen, name = [], os.environ["REPLICA_GROUP_ID"] + os.environ["RANK"]
arguments = TrainingArguments(
    f"output{name[0]}", num_train_epochs=1, per_device_train_batch_size=2, use_cpu=True, report_to=[],
    eval_strategy="steps", eval_steps=1, save_steps=1, load_best_model_at_end=True, greater_is_better=True,
)
rows = [{"x": torch.ones(1), "labels": index} for index in range(32)]
trainer = Mine(Model(1, 1), arguments, train_dataset=rows, eval_dataset=rows[:4])
trainer.train()
trainer.save_model("final")
dist.barrier()
is_saved = torch.equal(load_file("final/model.safetensors")["weight"], trainer.model.weight)
json.dump([seen, is_saved, os.path.isdir(trainer.state.best_model_checkpoint)], open(f"result-{name}", "w"))
"""


def test_replicas_keep_a_rank_sampler_find_their_files_and_name_a_collective(job):
    options = "--replicas=2", "--nproc-per-node=2", f"--master-port={reserve_ports()}", "--auto-prepare"
    launcher = job.launch(REPLICATED, *options, "--seed-micro-batches", **VARIABLES)
    output = launcher.finish()
    results = [json.loads(each.read_text()) for each in job.directory.glob("result-*")]
    assert sorted(sample for seen, *_ in results for sample in seen) == list(range(32))
    assert [facts for _, *facts in results] == [[True, True]] * 4
    line = next(number for number, text in enumerate(REPLICATED.split("\n"), 1) if "# the collective" in text)
    assert output.count(f"train.py:{line} calls all_reduce") == 1
