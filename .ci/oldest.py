"""Prints a pin for each lower bound of the build and core dependencies and the given extras.

The frameworks get the higher bounds of their adapters for replicas, unless ``--without-replicas`` is given.
"""

from __future__ import annotations

import argparse
import re
from pathlib import Path

import tomli

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("extras", nargs="*")
parser.add_argument("--without-replicas", action="store_true")
options = parser.parse_args()

config = tomli.loads(Path("pyproject.toml").read_text(encoding="utf-8"))
project = config["project"]
groups = [project["dependencies"], *(project["optional-dependencies"][extra] for extra in options.extras)]
if not options.without_replicas:
    groups.append(config["dependency-groups"]["replicas"])
pins = {}
for group in config["build-system"]["requires"], *groups:
    for requirement in group:
        if bound := re.match(r"([\w.-]+).*?>=\s*([\w.]+)", requirement):
            pins[bound[1]] = bound[2]
if "lightning" in pins:  # it installs its other package, in any version
    pins["pytorch-lightning"] = pins["lightning"]
for name, version in pins.items():
    print(f"{name}=={version}")
