"""Which variables a rehearsal takes for the script's."""

from __future__ import annotations

from importlib import import_module

import pytest

pytest.importorskip("torch")

from procguard.rehearsal.probe.variables import StateReader


@pytest.mark.parametrize("package", ["own_engine", "installed_engine"])
def test_a_librarys_private_attributes_are_left_out_wherever_it_is_installed(tmp_path, monkeypatch, package):
    (tmp_path / f"{package}.py").write_text("class Engine: pass")
    (tmp_path / "engine-1.0.dist-info").mkdir()
    (tmp_path / "engine-1.0.dist-info/RECORD").write_text("installed_engine.py,,\n")
    monkeypatch.syspath_prepend(tmp_path)
    engine = import_module(package).Engine()
    vars(engine).update(step=1, _cache=2)
    labels = " ".join(StateReader().describe())
    assert "`engine.step`" in labels and ("`engine._cache`" in labels) == (package == "own_engine")
