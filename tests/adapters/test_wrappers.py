"""Whatever stands in for a library's function passes on the arguments and the result that it does not use.

Otherwise a release that adds one argument could break a job, perhaps only in its resume.
"""

from __future__ import annotations

import ast
from importlib import import_module
from pathlib import Path

import pytest

import procguard
from tests.adapters.wrapper_rules import overrides, problem_of, replacements

PACKAGE = Path(procguard.__file__).parent
LIBRARIES = ("torch", "transformers", "lightning", "accelerate")
NOT_REPLACEMENTS = {
    "attendance.check": "an attribute of ProcGuard's own",
    "job.rearrange": "an attribute of ProcGuard's own",
    "shard_readers.initialize": "an attribute of ProcGuard's own",
    "training_manager.sum_at_commit": "an attribute of ProcGuard's own",
    "hooks.auto_prepare": "a function of ProcGuard's own",
    "after_import.exec_module": "Python defines its arguments",
    "loader_workers.worker_init_fn": "a documented callback",
    "worker_signals.worker_init_fn": "a documented callback",
}
OWN_IMPLEMENTATIONS = {
    "Accelerator.accumulate": "calls no original, and must not silently ignore a script's new option",
    "Accelerator.on_main_process": "calls no original, and must not silently ignore a script's new option",
    "DeferredEpochStop": "callbacks get all further arguments as keywords",
    "Epochs": "callbacks get all further arguments as keywords",
    "LighthouseBackend": "implements a documented plugin interface",
    "RoundStore": "implements a documented plugin interface",
}


def patching_modules():
    """Yield the modules that can reach these libraries. Outside of the adapters, they import them lazily."""
    for path in sorted(PACKAGE.rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        parts = path.relative_to(PACKAGE).parts
        is_adapter = parts[0] == "adapters" and parts[1] != "torchft"
        if is_adapter or "after_import(" in source or 'import_module("accelerate' in source:
            yield path, ast.parse(source)


def test_each_replaced_function_passes_everything_on():
    problems = {
        f"{path.stem}.{name}": problem
        for path, tree in patching_modules()
        for function, name in replacements(tree).items()
        if (problem := problem_of(function, name))
    }
    assert {name: problems[name] for name in problems.keys() - NOT_REPLACEMENTS.keys()} == {}


@pytest.mark.integration
def test_each_override_passes_everything_on():
    for library in LIBRARIES:
        pytest.importorskip(library)
    problems = {}
    for path, tree in patching_modules():
        if path.is_relative_to(PACKAGE / "adapters"):
            dotted = ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts)
            module = import_module(dotted.removesuffix(".__init__"))
            for owner, method in overrides(tree, module, LIBRARIES):
                name = f"{owner}.{method.name}"
                is_exempt = owner in OWN_IMPLEMENTATIONS or name in OWN_IMPLEMENTATIONS
                if not is_exempt and (problem := problem_of(method, method.name)):
                    problems[name] = problem
    assert not problems, str(problems)


@pytest.mark.parametrize(
    "installation",
    [
        "Trainer.run = ours",
        "trainer.run = partial(ours, trainer)",
        "vars(trainer)['run'] = ours",
        "wrap(patches, trainer, 'run', self.ours)",
        "scope.patch(Trainer, 'run', ours)",
        "replaced(vars(trainer), {'run': ours})",
    ],
)
@pytest.mark.parametrize(
    ("definition", "problem"),
    [
        ("(path, *args, **kwargs): return original(path, *args, **kwargs)", None),
        ("(path): return original(path)", "rejects new arguments"),
        ("(*args): return original(*args)", "rejects new arguments"),
        ("(path, *_, **__): return original(path)", "drops arguments"),
        ("(*args, **kwargs): return run(**kwargs)", "drops arguments"),
        ("(*args, **kwargs): run(*args, **kwargs)", "drops the result"),
        ("(*args, **kwargs): result = super().run(*args, **kwargs)", "drops the result"),
    ],
)
def test_the_check_finds_a_faulty_wrapper_however_it_is_installed(installation, definition, problem):
    ((function, name),) = replacements(ast.parse(f"def ours{definition}\n{installation}")).items()
    assert problem_of(function, name) == problem
