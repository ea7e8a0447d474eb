"""Writes what the trackers hold under the working directory to ``records.json``."""

from __future__ import annotations

import csv
import json
import re
from collections import defaultdict
from pathlib import Path

from mlflow import MlflowClient
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from wandb.proto.wandb_internal_pb2 import Record

from procguard.adapters.auto.trackers.wandb_files import records_in

TIMING = re.compile(r"runtime|per_second|timestamp")


def csv_runs():
    for path in sorted(Path().rglob("metrics.csv")):
        rows = csv.DictReader(path.read_text().splitlines())
        yield [(name, int(row["step"]), value) for row in rows for name, value in row.items() if value]


def tensorboard_runs():
    for directory in sorted({each.parent for each in Path().rglob("*tfevents*")}):
        events = EventAccumulator(str(directory), purge_orphaned_data=False).Reload()
        yield [
            (tag, each.step, each.value) for tag in events.Tags()["scalars"] for each in events.Scalars(tag)
        ]


def mlflow_runs():
    client = MlflowClient()
    for experiment in client.search_experiments(order_by=["name"]):
        for run in client.search_runs([experiment.experiment_id]):
            histories = [client.get_metric_history(run.info.run_id, key) for key in run.data.metrics]
            yield [("status", 0, run.info.status)] + [
                (each.key, each.step, each.value) for history in histories for each in history
            ]


def wandb_runs():
    runs = defaultdict(list)
    for path in sorted(Path("wandb").glob("offline-run-*/*.wandb")):
        rows = [Record.FromString(each).history for each in records_in(str(path))]
        runs[path.name] += [
            (item.key or ".".join(item.nested_key), row.step.num, json.loads(item.value_json))
            for row in rows
            for item in row.item
        ]
    return runs.values()


def by_name(entries):
    series = defaultdict(list)
    for name, step, value in sorted(entries):
        series[name].append([step, None if TIMING.search(name) else value])
    return series


readers = {"csv": csv_runs, "tensorboard": tensorboard_runs, "mlflow": mlflow_runs, "wandb": wandb_runs}
records = {name: [by_name(run) for run in read()] for name, read in readers.items()}
records["checkpoints"] = sorted(each.name for each in Path().rglob("*.ckpt"))
records["split"] = [each.read_text() for each in Path().glob("split")]
Path("records.json").write_text(json.dumps(records))
