"""The constraints pin what the tests install, on each supported Python, and name no package index."""

from __future__ import annotations

from importlib.metadata import requires

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.harness.process import REPOSITORY

DIRECTORY = REPOSITORY / "constraints"


def read(name):
    lines = (DIRECTORY / name).read_text().splitlines()
    return [Requirement(line) for line in lines if not line.startswith("#")]


def applies(requirement, python):
    environment = {"python_version": python, "python_full_version": f"{python}.1"}
    return not requirement.marker or requirement.marker.evaluate(environment)


def own_requirements():
    """Yield the dependencies of ProcGuard and all its extras, except PyTorch, which the Makefile pins."""
    for line in requires("procguard"):
        requirement = Requirement(line.replace("extra ==", "extra !="))
        if requirement.name not in ("procguard", "torch"):
            yield requirement


@pytest.mark.parametrize("name", sorted(path.name for path in DIRECTORY.glob("*.txt")))
def test_a_file_has_only_exact_versions_and_markers(name):
    assert "://" not in (DIRECTORY / name).read_text()
    for pin in read(name):
        (specifier,) = pin.specifier
        assert specifier.operator == "==" and "+" not in specifier.version and not pin.extras


@pytest.mark.parametrize("python", ["3.10", "3.11", "3.12", "3.13", "3.14", "3.15"])
def test_each_requirement_has_one_pin_in_its_range(python):
    pins = [pin for pin in read("tests.txt") if applies(pin, python)]
    versions = {pin.name: next(iter(pin.specifier)).version for pin in pins}
    assert len(versions) == len(pins)
    for requirement in [*own_requirements(), *read("integrations.in")]:
        if applies(requirement, python):
            version = versions.get(canonicalize_name(requirement.name))
            assert version and version in requirement.specifier, f"{requirement}: run `make constraints`"
