"""Prints a pin for each lower bound of the build and core dependencies and the given extras."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import tomli

config = tomli.loads(Path("pyproject.toml").read_text(encoding="utf-8"))
project = config["project"]
groups = [project["dependencies"], *(project["optional-dependencies"][extra] for extra in sys.argv[1:])]
for group in config["build-system"]["requires"], *groups:
    for requirement in group:
        if bound := re.match(r"([\w.-]+).*?>=\s*([\w.]+)", requirement):
            print(f"{bound[1]}=={bound[2]}")
