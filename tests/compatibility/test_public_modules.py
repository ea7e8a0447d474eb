"""``docs/reference/public-modules.md`` names every module that the compatibility policy covers."""

from __future__ import annotations

import json
from importlib import import_module
from importlib.util import find_spec

import pytest

from tests.compatibility import surface
from tests.compatibility.release import NEWEST, RC1, RECORDS

FIRST_WITH_LIST = RC1
"""The modules of earlier releases may have moved since. ``test_public_api`` checks their old paths."""


@pytest.mark.parametrize("release", sorted({FIRST_WITH_LIST, NEWEST}))
def test_the_page_lists_every_public_module_of_a_release(release):
    sections = json.loads((RECORDS / release / "api.json").read_text())
    assert sections.keys() - surface.public_modules() == {"cli", "http"}
    assert release != NEWEST or sections.keys() >= set(surface.public_modules())


def test_every_listed_module_exists():
    assert [name for name in surface.public_modules() if find_spec(name) is None] == []


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore")  # Importing the training frameworks emits warnings.
def test_the_old_import_paths_that_the_newest_release_kept_still_import(start):
    for name in ("accelerate", "lightning", "transformers"):
        pytest.importorskip(name)
    code = "from procguard.aliases import ALIASES, MOVED; print(*ALIASES, *MOVED)"
    paths = start(NEWEST, "-c", code).finish().split()
    assert {"messages", "adapters.torch.ddp"} <= set(paths)
    for path in paths:
        import_module(f"procguard.{path}")
