"""Imports torchrun and ``procguard-run`` once, then forks one per node for each JSON request on stdin."""

from __future__ import annotations

import json
import multiprocessing
import os
import sys

from torch.distributed.run import main as torchrun

from procguard.agent.command_line.cli import main as procguard_run


def node(launcher, directory, index, words):
    os.chdir(directory)
    os.dup2(os.open("stdin", os.O_RDONLY), 0)
    for fd in (1, 2):
        os.dup2(os.open(f"console{fd}-{index}", os.O_WRONLY | os.O_CREAT | os.O_APPEND), fd)
    os.environ["TMPDIR"] = sys.modules["tempfile"].tempdir = directory
    while words[0].partition("=")[0].isupper():
        os.environ.update([words.pop(0).split("=", 1)])
    del sys.modules["__main__"].__file__  # or torchrun's spawned workers would import this script
    {"torchrun": torchrun, "procguard-run": procguard_run}[launcher](words)


for line in sys.stdin:
    launcher, directory, nodes = json.loads(line)
    fork = multiprocessing.get_context("fork")
    processes = [fork.Process(target=node, args=(launcher, directory, *each)) for each in enumerate(nodes)]
    for process in processes:
        process.start()
    for process in processes:
        process.join(90)
        process.kill()
    print(json.dumps([process.exitcode for process in processes]), flush=True)
