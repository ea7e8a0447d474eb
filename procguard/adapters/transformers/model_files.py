"""Lets several replicas save the same model to one directory, without exposing a partly written file."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from procguard.system.files import is_dir

_WEIGHTS = re.compile(r"model(-\d+-of-\d+)?\.safetensors(\.index\.json)?")


@contextmanager
def replacing_files(target: Path) -> Iterator[Path]:
    """Yield a private directory, whose files then replace those in ``target``, each atomically."""
    target.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix=".procguard-", dir=target) as name:
        private = Path(name)
        yield private
        written = [path.relative_to(private) for path in private.rglob("*") if not is_dir(path)]
        for file in written:
            (target / file).parent.mkdir(parents=True, exist_ok=True)
            (private / file).replace(target / file)
    if any(_WEIGHTS.fullmatch(file.name) for file in written):  # an earlier model may have had other shards
        for old in target.iterdir():
            if _WEIGHTS.fullmatch(old.name) and Path(old.name) not in written:
                old.unlink(missing_ok=True)
