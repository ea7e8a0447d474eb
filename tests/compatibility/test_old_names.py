"""A subclass that overrides a method under its name in an earlier release is still called."""

from __future__ import annotations

from importlib import import_module

import pytest

from procguard.aliases import RENAMED

METHODS = [
    (path, *old.split("."), new)
    for path, names in RENAMED.items()
    for old, new in names.items()
    if "." in old
]


@pytest.mark.parametrize(("path", "class_name", "old", "new"), METHODS)
def test_overriding_either_name_overrides_both(path, class_name, old, new):
    if "torch" in path:
        pytest.importorskip("torch")
    base = getattr(import_module(f"procguard.{path}"), class_name)
    assert hasattr(base, old)

    def override(self, *arguments):
        return "overridden"

    mixin = type("Mixin", (), {old: override})
    with_old, with_new = (type("Subclass", (base,), {name: override}) for name in (old, new))
    for cls in (with_old, with_new, type("Grandchild", (with_old,), {}), type("Mixed", (mixin, base), {})):
        assert getattr(cls, old)(None, 0) == getattr(cls, new)(None, 0) == "overridden"


def test_an_override_reaches_the_base_method_through_super_with_either_name():
    from procguard.guard.recovery.state import StateManager

    calls = []

    class Old(StateManager):
        def update_if_kept(self, change):
            calls.append("old")
            return super().update_if_kept(change)

    class New(Old):
        def update_if_saved(self, change):
            calls.append("new")
            return super().update_if_saved(change)

        def update(self, change):
            calls.append("base")

    state = object.__new__(New)
    state._file = None
    state.update_if_saved(None)
    state.update_if_kept(None)
    assert calls == ["new", "old", "base"] * 2
