"""A rehearsal finds and names omissions that take effect late, and passes correct scripts."""

from __future__ import annotations

import re
import sys
from textwrap import indent

import pytest

pytest.importorskip("torch")

from tests.adapters.torch.one_world.worlds import with_deepspeed
from tests.rehearsal import scripts
from tests.rehearsal.scripts import epoch_loop, rehearse

pytestmark = pytest.mark.integration
SCORE = "score = [1.0, 3.0, 2.0, 4.0][epoch]\n"
SAVER = """
class Saver:
    def __init__(self):
        self.best = None
    def offer(self, score):
        if self.best is None or score < self.best:
            self.best = score
            torch.save(model.state_dict(), out / "best.pt")
saver = Saver()
"""
CLOSURE = """
def counting():
    calls = 0
    def count():
        nonlocal calls
        calls += 1
        return calls
    return count
count = counting()
"""
AVERAGER = """
def averaging():
    total = torch.zeros(8)
    while True:
        yield total.lerp_(model[0].bias.data, 0.02)
averager = averaging()
"""
AVERAGE = "average = torch.optim.swa_utils.AveragedModel(model)\n"
USES_AVERAGE = {
    "after_update": "average.update_parameters(model)",
    "end": "torch.save(average.state_dict(), out / 'average.pt')",
}
HALVES = "optimizer.param_groups[0]['lr'] /= 2"
BATCH_NORM = "model.insert(1, nn.BatchNorm1d(8))\n"
SAVE_PROGRAM = """
if hasattr(torch.jit, "script"):  # PyTorch 2.16 has no TorchScript
    torch.jit.script(model).save("averaged.pt")
else:
    torch.export.save(torch.export.export(model, (torch.ones(2, model[0].in_features),)), "averaged.pt2")
"""
OMISSIONS = {
    "seen": epoch_loop(
        setup="seen = 0", after_loss="loss = loss * (1 + (seen > 34))", after_update="seen += 1"
    ),
    "completed": epoch_loop(setup="completed = 0", after_update="completed += 1\nif completed >= 36: break"),
    "saver.best": epoch_loop(setup=SAVER, after_epoch=SCORE + "saver.offer(score)"),
    "patience": epoch_loop(setup="patience = 3", after_epoch="patience -= 1\nif not patience: break"),
    "average": epoch_loop(setup=AVERAGE, **USES_AVERAGE),
    "scheduler.last_epoch": epoch_loop(
        setup="scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3)", after_epoch="scheduler.step()"
    ),
    "generator": epoch_loop(
        setup="generator = np.random.default_rng(0)",
        after_epoch="optimizer.param_groups[0]['lr'] *= generator.random()",
    ),
    "memory": epoch_loop(
        setup="memory = []", before_loss="memory.append(batch)\nif epoch == 3: batch = batch + memory[0]"
    ),
    "total": epoch_loop(
        setup="total = 0.0",
        after_update="total += loss.item()",
        after_epoch="optimizer.param_groups[0]['lr'] = total / 1000\ntotal = 0.0",
    ),
    "count.calls": epoch_loop(setup=CLOSURE, after_update=f"if count() % 8 == 0: {HALVES}"),
    "ticks": epoch_loop(setup="ticks = itertools.count()", after_update=f"if next(ticks) == 30: {HALVES}"),
    "center": epoch_loop(
        setup="center = torch.zeros(4)",
        before_loss="if epoch == 3: batch = batch - center",
        after_update="center += batch.mean(0)",
    ),
    "history": epoch_loop(
        setup="history = {}",
        after_epoch="history[epoch] = loss.item()",
        end="(out / 'first.txt').write_text(str(history[0]))",
    ),
    "scheduler": scripts.OWN_CHECKPOINTS.format(more=""),
    "calls": scripts.LIGHTNING.format(counter="calls"),
    "optimizer": scripts.OWN_HANDLER.format(at_stop="['model', 'average']"),
    "baseline": epoch_loop(
        setup="baseline = 0.0",
        after_loss="baseline = 0.9 * baseline + loss.item()\nloss = loss / baseline",
    ),
    "elsewhere.best": epoch_loop(
        setup=SAVER.replace("out / ", "").replace("saver =", "elsewhere ="),
        after_epoch=SCORE + "elsewhere.offer(score + loss.item() / 100)",
    ),
    "shadow": epoch_loop(
        setup="shadow = {}",
        after_update="shadow.setdefault(0, torch.zeros(8)).lerp_(model[0].bias.data, 0.02)",
        end=f"model[0].bias.data = shadow[0]\n{SAVE_PROGRAM}\nsys.exit()",
    ),
    "averager": epoch_loop(
        setup=AVERAGER, after_update="averaged = next(averager)", end="np.save(out / 'bias.npy', averaged)"
    ),
    "penalty": epoch_loop(
        setup="penalty = 0.0",
        after_loss="loss = loss + penalty * model[0].weight.abs().sum()",
        after_update="penalty += 1e-4 + loss.item() / 1e4",
    ),
    "model.buffers()": BATCH_NORM
    + scripts.OWN_CHECKPOINTS.format(more="scheduler=scheduler").replace(
        "for epoch", "model[1].reset_running_stats()\nfor epoch"
    ),
}
HIDDEN_BY_NOISE = ("total", "baseline", "penalty", "averager")
"""These look like a running loss or a cache, so a rehearsal with noise names them, but is inconclusive."""
GLOO = "dist.init_process_group('gloo')\n"
CORRECT = {
    "saver": epoch_loop(
        setup=SAVER + "state['saver'] = vars(saver)", after_epoch=SCORE + "saver.offer(score)"
    ),
    "average": epoch_loop(setup=AVERAGE + "state['average'] = average", **USES_AVERAGE),
    "warmup": epoch_loop(
        before_loss="optimizer.param_groups[0]['lr'] = max(0, checkpointer.step - 15) / 999"
    ),
    "clipped weights": epoch_loop(after_update="model[0].weight.data.mul_(0.99)"),
    "two optimizers": epoch_loop(
        setup="critic = nn.Linear(4, 1)\nother = torch.optim.Adam(critic.parameters())\n"
        "state.update(critic=critic, other=other)",
        after_update="other.zero_grad()\n(critic(batch).sum() * checkpointer.step).backward()\nother.step()",
    ),
    # From Python 3.14 on, a loader's workers import the script.
    "workers": "\nif __name__ == '__main__':\n"
    + indent(epoch_loop(setup="loader = DataLoader(rows, 2, shuffle=True, num_workers=1)"), "    "),
    "logs": epoch_loop(
        after_update="print(time.time(), loss.item(), file=open(out / 'timed.txt', 'a'))\n"
        "print(checkpointer.step, loss.item(), file=open(out / 'losses.txt', 'a'))",
        end="(out / 'result.json').write_text(json.dumps(dict(out=str(out), took=time.time() - started_at)))",
    ),
    "running loss": epoch_loop(
        parallelize=BATCH_NORM,
        setup="running, count, smooth = 0.0, 0, 0.0",
        after_loss="running += loss.item()\ncount += 1",
        after_update="smooth = 0.9 * smooth + 0.1 * loss.item()",
        after_epoch="print(running / count, smooth, file=open(out / 'means.txt', 'a'))\n"
        "running, count = 0.0, 0",
    ),
    "logged history": epoch_loop(
        setup="tokens, history, grid = 0, [], torch.arange(9)",
        after_update="tokens += batch.numel()",
        after_epoch="grid = torch.arange(2)\nhistory.append(loss.item())\nprint(tokens, history, grid)",
    ),
    "own handler": BATCH_NORM + scripts.OWN_HANDLER.format(at_stop="parts"),
    "iterator": scripts.ITERATOR,
    "steps": scripts.STEPS,
    "own checkpoints": BATCH_NORM + scripts.OWN_CHECKPOINTS.format(more="scheduler=scheduler"),
    "ddp": epoch_loop(parallelize=GLOO + BATCH_NORM + "model = nn.parallel.DistributedDataParallel(model)"),
    "fsdp2": epoch_loop(
        parallelize=GLOO + "from torch.distributed.fsdp import fully_shard\nfully_shard(model)"
    ),
    "deepspeed": scripts.DEEPSPEED,
    "lightning": scripts.LIGHTNING.format(counter="self.calls"),
    "transformers": scripts.TRANSFORMERS,
}
LOSES_BOOKKEEPING = ("running loss", "logged history")


def options_for(script):
    if "Trainer" in script:
        return ["--auto-prepare"]
    return ["--nproc-per-node=3"] if GLOO in script or "deepspeed" in script else []


with_and_without_noise = pytest.mark.parametrize("noise", ["", scripts.NOISE], ids=["exact", "noisy"])


@pytest.mark.subset("saver.best-exact")
@with_and_without_noise
@pytest.mark.parametrize("name", OMISSIONS)
def test_a_late_omission_is_found_and_named(job, name, noise):
    code, output = rehearse(job, noise + OMISSIONS[name], *options_for(OMISSIONS[name]))
    expected = (3, "inconclusive") if noise and name in HIDDEN_BY_NOISE else (1, "differs")
    assert (code, output.split()[-1]) == expected, output
    assert re.findall(r"`(.*?)`", output)[0].startswith(name), output
    assert "started_at" not in output


@pytest.mark.subset("own checkpoints-noisy")
@with_and_without_noise
@pytest.mark.parametrize("name", CORRECT)
def test_a_correct_script_matches(job, name, noise):
    variables = with_deepspeed() if name == "deepspeed" else {}
    code, output = rehearse(job, noise + CORRECT[name], *options_for(CORRECT[name]), **variables)
    resumes = 2 if name in ("steps", "own handler") else 4
    if noise and name == "own checkpoints":
        resumes = 3  # the first kill precedes the first checkpoint
    assert code == 0 and output.count("are intact" if noise else "no update differs") == resumes, output
    assert ("Unsaved" in output) == (name in LOSES_BOOKKEEPING), output
    assert not (job.directory / "run").exists()
    (log,) = job.directory.glob("rehearsal-*/with-faults/console.log")
    console = log.read_text()
    assert not re.search("cannot see|differs from", console)
    assert ("set back" in console) == (name in LOSES_BOOKKEEPING)


def test_the_real_jobs_directories_stay_as_they_are(job):
    for name in ("run", "named"):
        (job.directory / name / "step-000000007.dcp").mkdir(parents=True)
    code, output = rehearse(job, epoch_loop(directory="'named'"))
    assert code == 0, output
    assert re.findall(r"resume from step (\d+)", output)[1:3] == ["19", "20"]
    assert re.search(r"Snapshot: +[\d.]+ KiB, with a median pause", output)
    for name in ("run", "named"):
        assert [path.name for path in (job.directory / name).rglob("*")] == ["step-000000007.dcp"]


@pytest.mark.subset("torch")
@pytest.mark.parametrize(
    "end",
    ["torch.save(0, 'named/final')", "open('named/final', 'w')", "import shutil; shutil.rmtree('named')"],
    ids=["torch", "open", "rmtree"],
)
def test_the_script_cannot_change_the_real_jobs_directory(job, end):
    (job.directory / "named").mkdir()
    (job.directory / "named/final").write_text("real")
    job.variables["TEST_QUICK_START"] = ""  # Triton's report of leaks could fill the excerpt of the log
    code, output = rehearse(job, epoch_loop(directory="'named'", end=end))
    assert code == 3 and "have it write to {out}" in output, output
    assert (job.directory / "named/final").read_text() == "real"


@pytest.mark.release
@pytest.mark.parametrize(("counter", "expected"), [("checkpointer.step", 0), ("next(ticks)", 1)])
def test_a_script_with_strong_noise_needs_no_deterministic_settings(job, counter, expected):
    script = epoch_loop(
        setup="ticks = itertools.count()",
        after_loss="loss = loss * (1 + random.SystemRandom().random() / 100)",
        after_update=f"if {counter} == 30: {HALVES}",
    )
    code, output = rehearse(job, script)
    assert code == expected and "compared with itself" in output, output
    assert "use_deterministic_algorithms" not in output


@pytest.mark.release
def test_a_script_that_hangs_without_a_fault_is_ended_and_inconclusive(job):
    program = (
        "import sys; from procguard.rehearsal import command, runner; runner.SILENCE_ALLOWANCE_S = 1\n"
        "sys.exit(command.main(sys.argv[1:]))"
    )
    code, output = rehearse(job, epoch_loop(end="time.sleep(9999)"), launcher=[sys.executable, "-c", program])
    assert code == 3 and "after update 40" in output, output
