"""Passes a queue and a shared value to a worker that fails once."""

from __future__ import annotations

import multiprocessing
import sys

from procguard import agent


def put_and_fail_once(queue, starts):
    starts.value += 1
    queue.put(starts.value)
    if starts.value == 1:
        raise ValueError("first attempt")
    return "done"


if __name__ == "__main__":
    spawn = multiprocessing.get_context("spawn")
    queue, starts = spawn.Queue(), spawn.Value("i")
    config = agent.LaunchConfig(1, 1, 1, agent.DefaultLogsSpecs(sys.argv[1]))
    result = agent.elastic_launch(config, put_and_fail_once)(queue, starts)
    print(result, queue.get(timeout=30), queue.get(timeout=30), starts.value)
