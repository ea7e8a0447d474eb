"""The Python API, CLI flags, HTTP routes, and import paths of earlier releases are still supported.

The current API is compared with a snapshot recorded for each release. A snapshot has one section for the CLI,
one for the HTTP routes, and one per Python module. An import hook redirects old module paths to the new ones.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tarfile
from importlib import import_module

import pytest

from procguard.aliases import ALIASES
from tests.compatibility import surface
from tests.compatibility.release import LATEST, RECORDS, RELEASES, REPOSITORY, SECOND_LATEST, WITH_JOB_KEY

SNAPSHOTS = {release: json.loads((RECORDS / release / "api.json").read_text()) for release in RELEASES}
FRAMEWORKS = {
    "torch": "torch",
    "torchelastic": "torch",
    "accelerate": "accelerate",
    "lightning": "lightning",
    "transformers": "transformers",
}
INTEGRATIONS = ("accelerate", "lightning", "transformers", "torchft")
SUPERSEDED = {
    # Release 25e89d7 changed these signatures, and the current code follows that release.
    "b3093b4": r"Manager\(quorum_timeout=.*|TrainerSettings\(\w+@\d+\)",
    # This default let an agent report success while other nodes were still running.
    "25e89d7": r"\w+\(exit_barrier_timeout=300\.0\)",
}
"""Patterns for the parts of each release's API that were later changed on purpose."""


def case(release, section):
    needs_framework = section.removeprefix("procguard.adapters.") in (
        "accelerate",
        "lightning",
        "transformers",
    )
    return pytest.param(release, section, marks=[pytest.mark.integration] * needs_framework)


@pytest.mark.filterwarnings("ignore")  # Importing the training frameworks emits warnings.
@pytest.mark.parametrize(
    ("release", "section"), [case(release, section) for release in RELEASES for section in SNAPSHOTS[release]]
)
def test_public_api_of_each_release_is_still_supported(release, section):
    released = SNAPSHOTS[release][section]
    if framework := FRAMEWORKS.get(section.removeprefix("procguard.adapters.")):
        pytest.importorskip(framework)
    if section == "cli":
        current = surface.cli_facts()
    elif section == "http":
        current = surface.http_facts()
    else:
        current = surface.module_facts(import_module(section), released)
    facts = [
        fact
        for group in released.values()
        for fact in group
        if not re.fullmatch(SUPERSEDED.get(release, ""), fact)
    ]
    broken = surface.broken_facts(facts, current)
    assert not broken, f"incompatible with release {release}: {broken}"


@pytest.mark.parametrize(
    ("changed_function", "expected_breakages"),
    [
        (lambda a, b=1, c=2, *, d=3: None, []),
        (lambda a=0, b=1: None, []),
        (lambda a: None, ["f(b)", "f(b@1)", "f(b=1)"]),
        (lambda a, c=2, b=1: None, ["f(b@1)"]),
        (lambda a, *, b=1: None, ["f(b@1)"]),
        (lambda a, b=2: None, ["f(b=1)"]),
        (lambda a, b=1, *, c: None, ["f requires 1"]),
    ],
)
def test_api_comparison_reports_breaking_signature_changes_but_not_compatible_ones(
    changed_function, expected_breakages
):
    released = surface.object_facts("f", lambda a, b=1: None)
    assert surface.broken_facts(released, surface.object_facts("f", changed_function)) == expected_breakages


@pytest.mark.parametrize(
    ("old", "new", "name"),
    [
        ("core.monitor", "core", "ProcessMonitor"),
        ("core.monitor", "core", "HealthStatus"),
        ("core.manager", "core", "ProcessManager"),
        ("core.handler", "core", "FailureHandler"),
        ("core.state", "core", "StateManager"),
        ("config.schema", "config", "WorkerConfig"),
        ("config.schema", "config.guard", "MonitoringConfig"),
        ("adapters.base", "adapters", "CommunicationAdapter"),
        ("adapters.zmq_adapter", "adapters", "ZMQCommunicationAdapter"),
        ("adapters.mock_adapter", "adapters", "MockCommunicationAdapter"),
        ("utils.logger", "system.logs", "log_output"),
        ("messages", "wire.messages", "Notice"),
        ("ctrl_c", "entrypoints", "procguard"),
        ("guard.process.spawn", "process.spawn", "spawn"),
    ],
)
def test_old_import_path_resolves_to_the_same_object_as_the_new_one(old, new, name):
    assert getattr(import_module(f"procguard.{old}"), name) is getattr(
        import_module(f"procguard.{new}"), name
    )


def test_old_module_paths_keep_the_old_names_of_renamed_classes_and_functions():
    ctrl_c, schema = import_module("procguard.ctrl_c"), import_module("procguard.config.schema")
    assert (ctrl_c.as_ever, ctrl_c.Working) == (ctrl_c.restore_default, ctrl_c.Interruptible)
    assert schema.Broken is schema.Violation
    assert (
        import_module("procguard.utils.logger").written_log
        is import_module("procguard.system.logs").log_output
    )


def test_old_module_paths_keep_the_old_names_of_renamed_methods():
    pid_file = import_module("procguard.guard.process.pid_file").PidFile
    assert pid_file.withdraw is pid_file.remove_temp_file


@pytest.mark.slow
def test_old_module_paths_can_be_imported_in_a_new_interpreter():
    code = "from procguard import status; import " + ", ".join(f"procguard.{name}" for name in ALIASES)
    subprocess.run(
        [sys.executable, "-c", code + ", procguard.sim.clock"], cwd=REPOSITORY, check=True, timeout=60
    )


def test_importing_a_nonexistent_module_raises_module_not_found_error():
    with pytest.raises(ModuleNotFoundError, match=r"procguard\.core\.missing"):
        import_module("procguard.core.missing")


def moved_modules(release):
    """Return the modules of a release that no file of the same name provides today."""
    with tarfile.open(RECORDS / release / "source.tar.xz") as archive:
        paths = [
            re.fullmatch(r"(?:\./)?(procguard/.*?)(/__init__)?\.py", each) for each in archive.getnames()
        ]
    names = [each[1].replace("/", ".") for each in paths if each]
    return [each for each in names if not list(REPOSITORY.glob(each.replace(".", "/") + ".py"))]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("release", [SECOND_LATEST, LATEST, WITH_JOB_KEY])
def test_every_module_path_of_the_releases_with_full_aliases_can_be_imported(release):
    """Later releases do not join this list, because internal modules get no more aliases."""
    pytest.importorskip("torch")
    moved = moved_modules(release)
    assert release != "ddb7537c" or "procguard.adapters.torch.ddp" in moved
    for name in moved:
        if not name.endswith(INTEGRATIONS):
            import_module(name)
    assert import_module("procguard.adapters.torch.ddp") is import_module(
        "procguard.adapters.torch.gradients.ddp"
    )
    assert import_module("procguard.adapters.torch.loop").Share.__name__ == "Contribution"


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("framework", INTEGRATIONS)
def test_the_module_paths_that_need_a_framework_can_be_imported(framework):
    pytest.importorskip(FRAMEWORKS.get(framework, "torch"))  # the torchft adapter imports torchft lazily
    for name in moved_modules(WITH_JOB_KEY):
        if name.endswith(framework):
            import_module(name)
