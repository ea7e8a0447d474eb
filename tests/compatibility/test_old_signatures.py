"""The classes and functions behind the import paths in ``procguard/aliases.py`` keep their signatures.

``test_public_api`` compares only the documented modules. Here, each release describes its other modules
itself, and those that an alias leads from or to are compared with the current code.
"""

from __future__ import annotations

import json
import sys
from functools import cache
from importlib import import_module
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

from procguard.aliases import ALIASES, MOVED  # noqa: E402
from tests.compatibility import surface  # noqa: E402
from tests.compatibility.release import HERE  # noqa: E402
from tests.harness.job import Job  # noqa: E402

COVERED = sorted({*ALIASES, *MOVED, *MOVED.values(), *(each for to in ALIASES.values() for each in to)})
DESCRIBE = """
import json, sys
from importlib import import_module
sys.path.append(sys.argv[1])
import surface
facts = {}
for name in sys.argv[3:]:
    module = import_module("procguard." + name)
    facts[name] = surface.module_facts(module, surface.public_names(module))
with open(sys.argv[2], "w") as file:
    json.dump(facts, file)
"""
CALLED_BELOW = {"GeneratorOrder(size@1)"}
"""Facts that hold although a signature cannot show it. Two releases gave this position different names."""
REWRITTEN = """
    adapters.torch.checkpointing.spill admin.report.record admin.report.recorder admin.report.totals
    agent.checks.job_link agent.core agent.diagnosis.investigator agent.embedded_lighthouse agent.endpoints
    agent.files.console agent.files.event_lines agent.files.launch_directory agent.hosting.core
    agent.hosting.identity agent.hosting.thread agent.launch agent.narration.account agent.narration.facts
    agent.narration.replicas agent.narration.supervised agent.narration.witness agent.narration.wording
    agent.narration.workers agent.nodes agent.preparation agent.replicas.core agent.replicas.job
    agent.replicas.link agent.replicas.reporter agent.replicas.seat agent.replicas.supervisor
    agent.round_calls agent.standalone agent.torch_compat.plugins agent.torch_compat.rendezvous
    agent.warm.plan agent.warm.shared_imports agent.warm.spare_agent agent.warm.spare_program
    agent.warm.standby agent.watch.liveness agent.watch.standstill agent.watch.step_watch
    agent.worker_monitor agent.worker_runner cli.find_guard client.membership.connect
    client.membership.membership client.step.peer_check guard.remote.api lighthouse.roster
    process.log_rotation process.worker remote_agent.core wire.roster_messages
    adapters.torch.checkpointing.model_state adapters.torch.loop.driver adapters.torch.loop.guesses
    adapters.torch.repeats.checker
"""
"""The internal modules of f66c57f3 that lost names or arguments by c66d7425. Their paths still import."""
INTERNAL = """
    adapters.observers.attributes adapters.observers.choice adapters.observers.ddp_state
    adapters.observers.loader_tap adapters.observers.other_loaders adapters.observers.position
    adapters.observers.training adapters.observers.values adapters.torch.checkpointing.model_state
    adapters.torch.checkpointing.restoration adapters.observers.for_lightning
    adapters.observers.for_transformers
"""
"""Modules that were internal in 13b36b59. Their functions and classes import, but may have other members."""


def changed_modules(package):
    """Yield the covered modules of a release whose files have changed or moved since."""
    for path in sorted(package.rglob("*.py")):
        relative = path.relative_to(package)
        name, current = ".".join(relative.with_suffix("").parts), surface.PACKAGE / relative
        is_covered = f"{name}.".startswith(tuple(f"{each}." for each in COVERED)) and path.stem != "__main__"
        if is_covered and not (current.exists() and current.read_bytes() == path.read_bytes()):
            yield name.removesuffix(".__init__")


@pytest.fixture(scope="module")
def broken_modules(source, tmp_path_factory):
    """Return a function that maps a release to its facts that no longer hold, by module."""

    @cache
    def compare(release):
        directory = tmp_path_factory.mktemp("facts")
        command = sys.executable, "-c", DESCRIBE, HERE, directory / "facts.json"
        command += tuple(changed_modules(source(release) / "procguard"))
        with Job(directory) as job:
            job.spawn(*command, PYTHONPATH=source(release)).finish()
        broken = {}
        for name, facts in json.loads((directory / "facts.json").read_text()).items():
            names = [each for each in facts if each.isidentifier()]
            current = surface.module_facts(import_module(f"procguard.{name}"), names)
            if found := [each for each in surface.broken_facts(facts, current) if each not in CALLED_BELOW]:
                broken[name] = found
        return broken

    return compare


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("release", "known"),
    [
        pytest.param("f66c57f3", REWRITTEN, id="f66c57f3", marks=pytest.mark.release),
        pytest.param("13b36b59", INTERNAL, id="13b36b59"),
        pytest.param("caf52109", "", id="caf52109"),
    ],
)
def test_modules_behind_old_import_paths_keep_their_names_and_arguments(broken_modules, release, known):
    broken = broken_modules(release)
    assert {name: each for name, each in broken.items() if name not in known.split()} == {}
    assert [fact for name in INTERNAL.split() for fact in broken.get(name, ()) if fact.isidentifier()] == []


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("module", REWRITTEN.split())
def test_the_path_of_a_rewritten_internal_module_still_imports(module):
    assert import_module(f"procguard.{module}").__name__.startswith("procguard.")


def test_a_generator_order_takes_a_size_and_shuffles_like_the_loader():
    from procguard.adapters.torch.generator_order import GeneratorOrder

    loader = torch.utils.data.DataLoader(range(9), shuffle=True, generator=torch.Generator().manual_seed(3))
    epochs = [[each.item() for each in loader] for _ in range(3)]
    for order in (GeneratorOrder(loader, 9, 3), GeneratorOrder(loader, size=9, seed=3)):
        assert [order.of_epoch(each, 0, 9) for each in (2, 0, 1)] == [epochs[each] for each in (2, 0, 1)]


def test_a_finite_check_returns_its_flags_in_the_form_of_either_release():
    from procguard.adapters.torch.gradients.norms import GradientNorms
    from procguard.adapters.torch.nonfinite import LAST_CHECK_FINITE, FiniteCheck

    manager = SimpleNamespace(on_nonfinite="exclude", steps_begun=lambda: 1)
    check = FiniteCheck(manager, GradientNorms(), ranks_finish_together=True)
    assert check.flags(1) == []
    check._finite_before = True
    assert check.flags(1) == [LAST_CHECK_FINITE + 1]
    assert check.flags(1, is_checked=True) == {LAST_CHECK_FINITE + 1: 1.0}


@pytest.mark.parametrize(("takes", "restored"), [(False, 1.0), (True, 2.0)])
def test_a_backup_restores_the_weights_of_its_creation_or_of_the_last_take(takes, restored):
    from procguard.adapters.torch.updates import Backup

    weight = torch.ones(1, requires_grad=True)
    backup = Backup(torch.optim.SGD([weight], 0.1))
    weight.data += 1
    if takes:
        backup.take()
    weight.data += 1
    backup.restore()
    assert weight.item() == restored
