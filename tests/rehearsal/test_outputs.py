"""Output files are compared by what they mean, and a rehearsal's command reaches no real job."""

from __future__ import annotations

import gzip
import os
import pickle  # noqa: TID251

import pytest

from procguard.agent.command_line.options import parse
from procguard.errors import UsageError
from procguard.rehearsal import launches
from procguard.rehearsal.directory import RunDirectory
from procguard.rehearsal.file_comparison import compare_files
from procguard.rehearsal.outputs import last_writes, read_outputs, read_outputs_elsewhere
from procguard.rehearsal.records import Attempt, Run, Update, Write
from procguard.rehearsal.tensor_files import SAMPLE_BYTES


@pytest.mark.parametrize(
    ("first", "second", "is_equal"),
    [
        ('{"accuracy": 0.9, "train_runtime": 1}', '{"train_runtime": 7, "accuracy": 0.9}', True),
        ('{"accuracy": 0.9, "train_runtime": 1}', '{"accuracy": 0.8, "train_runtime": 1}', False),
        ("1 0.5\n2 0.4\n", "1 0.5\n2 0.4\n2 0.4\n", True),
        ("epoch 1\nepoch 2\n", "epoch 1\nresuming\nepoch 2\n", True),
        ("cat\ndog\ncat\n", "cat\ndog\ndog\n", False),
        ('{"took": 3}', '{"took": 1}', True),
        ('{"duration_loss": 0.1}', '{"duration_loss": 0.7}', False),
        ("12:00 loss 0.5\n", "12:01 loss 0.5\n12:01 resumed\n", True),
        ("step,time\n1,0\n2,0\n", "step,time\n1,0\n2,4\n", True),
        ("took 0.1s\nbest epoch 1\n", "took 0.7s\nbest epoch 1\n", True),
        ("took 0.1s\nbest epoch 1\n", "took 0.1s\nbest epoch 3\n", False),
    ],
)
def test_times_and_repeated_lines_are_left_out(tmp_path, first, second, is_equal):
    (tmp_path / "first").write_text(first)
    (tmp_path / "second").write_text(second)
    outputs = read_outputs(tmp_path)
    reference, run = (Run([], outputs={"file": outputs[name]}) for name in ("first", "second"))
    _, others = compare_files([reference], run)
    assert bool(others.remarks) != is_equal


def test_tensors_are_compared_by_value_without_running_the_pickle(tmp_path):
    torch = pytest.importorskip("torch")

    class MakesDirectory:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "made"),)

    weight = torch.arange(12.0).view(3, 4).bfloat16()
    torch.save({"weight": weight[1:].clone(), "other": MakesDirectory()}, tmp_path / "plain")
    torch.save({"weight": weight.T.contiguous().T[1:]}, tmp_path / "view")
    torch.save({"weight": weight[:2]}, tmp_path / "different")
    torch.save(torch.nn.Linear(2, 2), tmp_path / "module")
    outputs = read_outputs(tmp_path)
    assert outputs["plain"] == outputs["view"] != outputs["different"]
    assert list(outputs["plain"].parts) == ["weight"]
    assert sum(name.startswith("_parameters") for name in outputs["module"].parts) == 2
    assert not (tmp_path / "made").exists()


@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float32", "float64"])
def test_finite_floating_point_tensors_are_sampled(tmp_path, dtype):
    torch = pytest.importorskip("torch")
    weight = torch.linspace(-1, 1, 999, dtype=getattr(torch, dtype))
    tensors = {"weight": weight, "scale": weight[3].clone(), "mask": weight / 0, "steps": torch.tensor(7)}
    torch.save(tensors, tmp_path / "model.pt")
    pytest.importorskip("safetensors.torch").save_file(tensors, tmp_path / "model.safetensors")
    expected = {"weight": weight[: SAMPLE_BYTES // weight.itemsize].tolist(), "scale": [weight[3].item()]}
    assert [output.samples for output in read_outputs(tmp_path).values()] == [expected] * 2


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_the_weights_of_an_exported_program_are_sampled(tmp_path, dtype):
    torch = pytest.importorskip("torch", minversion="2.13")
    model = torch.nn.Linear(3, 2, bias=False, dtype=getattr(torch, dtype))
    torch.export.save(torch.export.export(model, (model.weight.detach().clone(),)), tmp_path / "model.pt2")
    samples = read_outputs(tmp_path)["model.pt2"].samples
    assert list(samples.values()) == [model.weight.flatten().tolist()]


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
def test_floating_point_arrays_are_sampled(tmp_path, dtype):
    np = pytest.importorskip("numpy")
    weight = np.linspace(-1, 1, 999, dtype=dtype)
    np.save(tmp_path / "one.npy", weight)
    np.savez_compressed(tmp_path / "two.npz", weight=weight, steps=np.arange(3))
    outputs = read_outputs(tmp_path)
    expected = weight[: SAMPLE_BYTES // weight.itemsize].tolist()
    assert outputs["one.npy"].samples == {"its array": expected}
    assert outputs["two.npz"].samples == {"weight.npy": expected}


def test_arrays_and_scores_beside_the_tensors_count_and_need_a_fixed_name(tmp_path):
    torch = pytest.importorskip("torch")
    for value in (1, 2):
        torch.save({"best": value, "array": torch.full([3], value).numpy()}, tmp_path / f"{value}.pt")
    outputs = read_outputs(tmp_path)
    assert dict(outputs["1.pt"].parts.items() ^ outputs["2.pt"].parts.items()).keys() == {"best", "array"}
    references = [Run([], outputs={name: output}) for name, output in outputs.items()]
    models, _ = compare_files(references, Run([]))
    assert models.skipped == ["1.pt"]


def test_models_are_found_wherever_the_script_has_written_them(tmp_path):
    torch = pytest.importorskip("torch")
    out = tmp_path / "run/out"
    out.mkdir(parents=True)
    for name in ("best", "run/out/last.pt", "run/internal.pt"):
        torch.save(torch.ones(2), tmp_path / name)
    (tmp_path / "notes.txt").write_text("text")
    names = ["best", "run/out/last.pt", "run/internal.pt", "notes.txt", "deleted.pt"]
    writes = [Write(updates=1, path=str(tmp_path / name)) for name in names]
    written = last_writes([Attempt(0, 1, updates=[Update(0, 1, number=8)], writes=writes)], out)
    assert written == {str(tmp_path / "best"): 8, "last.pt": 8, str(tmp_path / "notes.txt"): 8}
    outputs = read_outputs_elsewhere(written, out)
    assert outputs.pop(str(tmp_path / "best")).has_tensors
    assert outputs.pop(str(tmp_path / "notes.txt")).is_log and not outputs


def test_pickles_and_compressed_models_elsewhere_are_compared_and_caches_are_left_out(tmp_path):
    (tmp_path / "__pycache__").mkdir()
    contents = {
        "save.p": pickle.dumps([0.5]),
        "best.pt.gz": gzip.compress(b"x"),
        "__pycache__/a.pyc": b"\xff",
    }
    for name, content in contents.items():
        (tmp_path / name).write_bytes(content)
    outputs = read_outputs_elsewhere([str(tmp_path / name) for name in contents], tmp_path / "run/out")
    assert [output.has_tensors for output in outputs.values()] == [True, True]


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("--replicas 2 -m train {out}", "does not support replicas"),
        ("--nnodes 1:2 -m train {out}", "runs on one node"),
        ("-m train --output real", "Pass {out}"),
        ("--checkpoint-dir real -m train --output=real/models", "is in the real job's --checkpoint-dir"),
    ],
)
def test_a_command_that_cannot_be_rehearsed_is_rejected(command, problem):
    with pytest.raises(UsageError, match=problem):
        launches.validate(parse(command.split(), {}), {})


def test_a_run_keeps_the_users_options_except_for_those_of_the_real_job(tmp_path):
    inherited = {
        "PET_WEBHOOK_URL": "http://127.0.0.1/hook",
        "PET_NPROC_PER_NODE": "3",
        "WANDB_MODE": "online",
    }
    line = parse(["--rehearse", "--auto-prepare", "--rdzv-id=real", "-m", "train", "--to={out}"], inherited)
    directory = RunDirectory(tmp_path)
    environment = launches.launcher_environment(inherited, directory)
    assert environment["WANDB_MODE"] == "disabled"
    for faults in (0, 4):
        derived = parse(launches.launcher_arguments(line, directory, faults), environment)
        assert derived.given.isdisjoint(["rehearse", "webhook_url", "rdzv_id"])
        assert (derived.options["nproc_per_node"], derived.options["auto_prepare"]) == (3, bool(faults))
        assert derived.arguments == (f"--to={directory.out}",)
