"""``python -m ... OUTPUT [UUID ...]``: writes how many matrix products each GPU, or the CPU, gets wrong."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import torch

SIZE = 2048
INNER_SIZE = 256
"""Sums of 256 terms from -1 to 1 are exact in float16 and float32, in any order, so any error is a fault."""
REPEATS = 2
BLOCK = 128


def count_wrong(device: str) -> int | str:
    """Return the number of wrong results, or an error message."""
    generator = torch.Generator().manual_seed(0)
    left, right = torch.randint(-1, 2, (2, BLOCK, INNER_SIZE), generator=generator)
    # Tiling occupies the whole device, while the integer reference stays cheap.
    tiles = SIZE // BLOCK
    expected = (left @ right.T).float().repeat(tiles, tiles)
    wrong = 0
    try:
        for dtype in (torch.float32,) if device == "cpu" else (torch.float32, torch.float16):
            first, second = (matrix.repeat(tiles, 1).to(device, dtype) for matrix in (left, right))
            for _ in range(REPEATS):
                if not torch.equal(torch.mm(first, second.T).cpu().float(), expected):
                    wrong += 1
    except (RuntimeError, AssertionError) as error:  # a build without CUDA raises AssertionError
        return wrong or str(error).partition("\n")[0]
    return wrong


if __name__ == "__main__":
    uuids = sys.argv[2:]
    os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(uuids)
    devices = {uuid: f"cuda:{index}" for index, uuid in enumerate(uuids)} or {"cpu": "cpu"}
    results = {name: count_wrong(device) for name, device in devices.items()}
    Path(sys.argv[1]).write_text(json.dumps(results), encoding="utf-8")
