"""Plants small bugs with mutmut in the modules that decide about state or membership, and shows survivors.

mutmut runs in a copy of the clone, under ``build/mutation``. A later run tests only what has changed.
"""

from __future__ import annotations

import argparse
import ast
import configparser
import os
import shutil
import subprocess
import sys

from tests.harness.process import REPOSITORY

TESTS = {
    "lighthouse.quorum.rules": ["lighthouse/quorum"],
    "client.step.machine": ["client/step/test_machine.py", "client/step/test_seniority.py"],
    "lighthouse.recovery.policy": ["lighthouse/recovery"],
    "lighthouse.recovery.limits": ["lighthouse/recovery"],
    "lighthouse.outcome.record": ["lighthouse/outcome/test_record.py"],
    "snapshots.slots": ["snapshots/test_slots.py"],
    "snapshots.retention": ["snapshots/test_storage.py", "snapshots/test_pruning.py"],
    "snapshots.directory.pruning": ["snapshots/test_storage.py", "snapshots/test_pruning.py"],
    "adapters.torch.one_world.epochs.machine": ["adapters/torch/one_world/test_epoch_machine.py"],
    "rehearsal.verdict": ["rehearsal/test_verdict.py", "rehearsal/test_noise.py"],
}
"""Each module's closest tests. Only their core tier runs."""
PYTEST_OPTIONS = [
    "--tier=core",
    "--time-limit=0",  # mutmut has its own
    "--tb=no",
    "--assert=plain",
    "-pno:cacheprovider",
    "-p_hypothesis_pytestplugin",
    "--hypothesis-profile=without-shrinking",
]


def with_plain_properties(source):
    """Replace ``@property`` and its setters with calls, because mutmut skips decorated functions."""
    lines = source.splitlines()
    for node in ast.walk(ast.parse(source)):
        if not isinstance(node, ast.FunctionDef) or len(node.decorator_list) != 1:
            continue
        decorator = ast.unparse(node.decorator_list[0])
        if decorator in ("property", f"{node.name}.setter"):
            name = f"{node.name}_{'getter' if decorator == 'property' else 'setter'}"
            lines[node.decorator_list[0].lineno - 1] = ""
            lines[node.lineno - 1] = lines[node.lineno - 1].replace(f"def {node.name}", f"def {name}")
            lines[node.end_lineno - 1] += f"\n{' ' * node.col_offset}{node.name} = {decorator}({name})"
    return "\n".join([*lines, ""])


def path_of(module):
    return f"procguard/{module.replace('.', '/')}.py"


def prepare(module):
    """Copy the clone, configure mutmut for a module, and return the directory."""
    directory = REPOSITORY / "build/mutation" / module
    for name in ("procguard", "stress", "tests"):
        shutil.copytree(REPOSITORY / name, directory / name, dirs_exist_ok=True)
    shutil.copy(REPOSITORY / "pyproject.toml", directory)
    source = directory / path_of(module)
    source.write_text(with_plain_properties(source.read_text(encoding="utf-8")), encoding="utf-8")
    settings = configparser.ConfigParser()
    settings["mutmut"] = {
        "source_paths": "procguard",
        "only_mutate": path_of(module),
        "also_copy": "stress",
        "pytest_add_cli_args": "\n".join(PYTEST_OPTIONS),
        "pytest_add_cli_args_test_selection": "\n".join(f"tests/{path}" for path in TESTS[module]),
        # One mutant per string is enough.
        "disable_mutation_types": "string.lower\nstring.upper",
        "use_git_change_detection": "false",
        # A timeout counts as caught, so a busy machine must not cause one.
        "timeout_constant": "5.0",
    }
    with (directory / "setup.cfg").open("w", encoding="utf-8") as file:
        settings.write(file)
    return directory


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    parser.add_argument("module", choices=TESTS)
    parser.add_argument(
        "arguments", nargs=argparse.REMAINDER, help="for `mutmut run`, such as mutants' names"
    )
    options = parser.parse_args()
    os.chdir(prepare(options.module))
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # pytest starts once per mutant
    mutmut = shutil.which("mutmut", path=os.path.dirname(sys.executable))
    if status := subprocess.call([mutmut, "run", *options.arguments]):
        return status
    print(f"To see a survivor's change: cd {os.getcwd()} && {mutmut} show NAME", flush=True)
    return subprocess.call([mutmut, "results"])


if __name__ == "__main__":
    sys.exit(main())
