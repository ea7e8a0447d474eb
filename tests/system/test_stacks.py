"""A stack parsed from a faulthandler dump equals the stack built from Python frame objects."""

from __future__ import annotations

import faulthandler
import sys
import threading

from procguard.system.stacks import parse_dump, stack_of, walk


def test_faulthandler_dump_matches_the_frames_for_a_non_ascii_path(tmp_path):
    with open(tmp_path / "dump", "w") as file:
        scope = {"faulthandler": faulthandler, "sys": sys, "file": file, "stack_of": stack_of, "walk": walk}
        source = "faulthandler.dump_traceback(file); stack = stack_of(walk(sys._getframe()))"
        exec(compile(source, "/caf\u00e9/\u8bad\u7ec3.py", "exec"), scope)
    dumped = parse_dump((tmp_path / "dump").read_text())[threading.get_ident()]
    assert dumped[-2:] == scope["stack"][-2:]
    assert dumped[-1] == ("/caf\u00e9/\u8bad\u7ec3.py", 1, "<module>")
