"""A replica that catches up holds one copy of the state at a time, and fetches only what it lacks."""

from __future__ import annotations

import json

import pytest

pytestmark = pytest.mark.slow

torch = pytest.importorskip("torch", reason="PyTorch is not installed")
reference = pytest.importorskip("tests.adapters.torch.reference")


def test_the_first_fetch_is_freed_before_the_second_begins(job):
    job.start("late_joiner", 0)
    job.until((job.directory / "step 2").exists)
    (held,) = job.results(job.start("late_joiner", 1))
    assert len(held) >= 2 and not any(held), held


@pytest.mark.subset("plain-1-True-changed later-True")
@pytest.mark.parametrize(
    ("mode", "ranks", "asynchronous", "base", "is_short_of_memory"),
    [
        ("plain", 1, False, "same", False),
        ("plain", 1, True, "changed later", True),
        ("plain", 2, False, "other", True),
        ("ddp", 2, True, "same", False),
        ("fsdp", 2, False, "other", False),
        ("fsdp", 2, True, "same", True),
    ],
)
def test_frozen_weights_are_sent_only_if_they_differ_and_the_job_matches_one_process(
    job, mode, ranks, asynchronous, base, is_short_of_memory
):
    options = {
        "mode": mode,
        "asynchronous": asynchronous,
        "base": base,
        "is_short_of_memory": is_short_of_memory,
    }
    first = job.start("heal_programs.join_fine_tuning", 0, ranks, **options)
    job.until((job.directory / "samples-2-0-0").exists)
    results = job.results(first + job.start("heal_programs.join_fine_tuning", 1, ranks, **options))

    model = reference.TunedNet()
    optimizer, scheduler = reference.optimizer_of(model)
    for step, count in enumerate(results[0]["participants"]):
        files = [job.directory / f"samples-{step}-{i}-{rank}" for i in range(count) for rank in range(ranks)]
        optimizer.zero_grad()
        reference.loss_of(model, [each for file in files for each in json.loads(file.read_text())]).backward()
        optimizer.step()
        scheduler.step()
    expected = torch.cat([each.detach().flatten() for each in model.parameters()])
    for name in [f"weights-{replica}-{rank}" for replica in range(2) for rank in range(ranks)]:
        torch.testing.assert_close(torch.load(job.directory / name), expected, atol=1e-4, rtol=0)

    # A layer that differs reaches each rank once, whole or as a shard. The other layer is never sent.
    layers = sum(each["received"] for each in results[ranks:]) / model.blocks[0].weight.nbytes
    if base == "same":
        assert layers < 0.5
    elif base == "other":
        assert int(layers) == (1 if mode == "fsdp" else ranks)
    assert ("Memory is short" in job.logs()) == is_short_of_memory
