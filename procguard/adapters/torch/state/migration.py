"""Converts the state that ``--auto-prepare`` stored in release 13b36b59 to the current records.

That release kept its parts among the script's own entries of ``state``, and encoded an attribute as a scalar
or as a tuple that begins with a tag. For example::

    old:  snapshot["state"]["attributes"] = {"model": {"calls": 3, "dtype": ("dtype", "float16")}}
    new:  snapshot["parts"]["attributes"]["members"] = {
              "model": {"calls": 3, "dtype": {TYPE_KEY: "torch.dtype", "text": "float16"}}
          }

``state.job`` calls ``read_version_1`` during a resume.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torch import nn

from procguard.adapters.torch.state.attributes import AttributesRecord, empty_record
from procguard.adapters.torch.state.data.records import LoaderRecord, PassRecord, PositionRecord, RandomState
from procguard.adapters.torch.state.model import ParameterNames
from procguard.adapters.torch.state.objects import TENSOR, is_saved
from procguard.adapters.torch.state.signatures import SMALL_NUMEL
from procguard.adapters.torch.state.values import TYPE_KEY
from procguard.snapshots.format import KeyPath
from procguard.snapshots.state_keys import LOOP_PART, OLD_LOOP_KEY


def read_version_1(
    saved: Mapping[str, Any],
    read: Callable[[KeyPath, Any], Any],
    model: nn.Module,
    layouts: Mapping[str, Callable[[], Any]],
) -> tuple[dict[str, Any], set[str]]:
    """Return the record of each part, and the names in ``saved`` that they came from.

    Both are empty for a ``Checkpointer``, which stored only the script's own entries in that release.

    Args:
        saved: the snapshot's ``state``, with placeholders for tensors.
        read: reads the value at a path, given a live value that shows how its tensors are sharded.
        layouts: for each part of this job, a function that returns such a live value.
    """
    if OLD_LOOP_KEY not in saved or LOOP_PART not in layouts:
        return {}, set()
    # The entry of DeepSpeed or FSDP1 still belongs in ``state``.
    names = {name for name in saved if name != "procguard_engine"}
    live = layouts["optimizers"]()["by_index"]
    live_states = {f"optimizer {index}": optimizer["state"] for index, optimizer in live.items()}
    old = {name: read(("state", name), live_states.get(name)) for name in names}
    indices = [int(name.split()[1]) for name in names if name.startswith("optimizer ")]
    optimizers = {
        index: {"state": old[f"optimizer {index}"], "groups": old.get(f"groups {index}", [])}
        for index in indices
    }
    records = {
        "ddp": _ddp(old["ddp"]),
        "optimizers": {"by_index": optimizers, "added": {}},
        "trainable": _trainable(old["trainable"], model),
        "attributes": _attributes(old["attributes"]),
        LOOP_PART: _loop(old[OLD_LOOP_KEY]),
    }
    return records, names


def _ddp(old: dict[str, Any]) -> dict[str, Any]:
    pairs = zip(old["orders"], old["broadcasts_buffers"], strict=True)
    return {
        "wrappers": [
            {"order": order or "", "arrivals": "", "broadcasts_buffers": flag} for order, flag in pairs
        ]
    }


def _trainable(flags: bytes, model: nn.Module) -> dict[str, Any]:
    names = list(map(ParameterNames(model).of, dict(model.named_parameters())))
    return {
        "requires_grad": dict(zip(names, map(bool, flags), strict=True)) if len(names) == len(flags) else {}
    }


def _loop(old: dict[str, Any]) -> dict[str, Any]:
    new = old | {"position": old["position"] and _position(old["position"])}
    return new | {"sums": _value(old["sums"]), "numbers_before_loaders": []} if "sums" in old else new


# --- attributes -------------------------------------------------------------------------------------


def _attributes(old: dict[str, dict[str, Any]]) -> AttributesRecord:
    record = empty_record()
    for path, saved in old.items():
        for key, member in saved.items():
            if key == "state_dict()":
                record["declared"][path] = _value(member)
            elif key == "tensors()":
                for name, tensor in member.items():
                    module, _, own = name.rpartition(".")
                    record["members"].setdefault(f"{path}.{module}".rstrip("."), {})[TENSOR + own] = tensor
            elif is_saved(key):
                record["members"].setdefault(path, {})[key] = _value(member)
                # That release did not record assignments. A small tensor may be a shared constant, such as an
                # initial best score, so it must not be overwritten in place.
                if type(member) is tuple and member[0] == "tensor" and member[1].numel() <= SMALL_NUMEL:
                    record["replaced"].setdefault(path, []).append(key)
    return record


def _value(old: Any) -> Any:
    """Convert a scalar, or one of these tuples.

    - ``("object", class name, whether its members were followed)``
    - ``("generator", kind of RNG, state)``
    - ``("tensor", data, device type)``
    - ``(tag, content)`` for an enum, path, dtype, array or list of numbers
    - ``(container type, items, maxlen or default factory)``, where a dictionary alternates keys and values
    """
    if type(old) is not tuple:
        return old
    tag, content, *details = old
    if tag == "object":  # its members, if they were followed, have entries of their own
        return {TYPE_KEY: "unchanged" if details[0] else "omitted", "class": content, "name": ""}
    if tag == "enum":
        return {TYPE_KEY: "enum member", "class": None, "name": content, "value": None}
    if tag in ("path", "dtype"):
        return {TYPE_KEY: "PosixPath" if tag == "path" else "torch.dtype", "text": content}
    if tag == "generator":
        return {TYPE_KEY: "rng", "kind": content, "state": details[0]}
    if tag == "tensor":
        return {
            TYPE_KEY: "tensor",
            "data": content,
            "device": details[0],
            "is_sharded": False,
            "is_trained": False,
        }
    if tag == "array":
        return content
    if tag == "numbers":
        return {TYPE_KEY: "numbers", "items": content}
    return _container(tag, [_value(item) for item in content], details[0])


def _container(kind: str, items: list[Any], detail: Any) -> Any:
    """The classes of named tuples and other subclasses were not stored, and come from the live value."""
    if kind in ("dict", "OrderedDict", "Counter", "defaultdict"):
        pairs = [list(pair) for pair in zip(items[::2], items[1::2], strict=True)]
        plain: Any = {TYPE_KEY: "dict" if kind == "defaultdict" else kind, "items": pairs}
        plain = {TYPE_KEY: kind, "items": plain, "factory": detail} if kind == "defaultdict" else plain
    elif kind in ("list", "tuple"):
        plain = items if kind == "list" else tuple(items)
    else:
        plain = {TYPE_KEY: kind, "items": items, "maxlen": detail}
    return {TYPE_KEY: "container", "plain": plain}


# --- the data position ------------------------------------------------------------------------------


def _position(old: dict[str, Any]) -> PositionRecord:
    own = old["own"]
    others = old["others"]
    return PositionRecord(
        batches=old["batches"],
        rng=old["start"],
        loaders=[_loader(plan) for plan in old["plans"]],
        stateful=own
        and [{"state": _value(state), "attributes": _attributes(attributes)} for state, attributes in own],
        others={
            "loaders": {
                name: [_loader(plan) if plan else None for plan in plans]
                for name, plans in others["plans"].items()
            },
            "reused": others["reused"],
        },
        is_exact=old.get("is_exact", True),
    )


def _loader(old: dict[str, Any]) -> LoaderRecord:
    """Convert a loader. Its attributes were under ``now`` inside an epoch, and ``before`` between two."""
    record = LoaderRecord(
        attributes=_attributes(old["now"] if "now" in old else old["before"]),
        current_pass=None,
        workers=None,
        total=old.get("total", 0),
    )
    if "start" in old:
        record["current_pass"] = PassRecord(
            start=_random_state(old["start"]),
            draws={number: _random_state(state) for number, state in old["moments"].items()},
            skipped=old["skipped"],
            placeholders=old["placeholders"],
            check=old["check"],
        )
    if "base_seed" in old:
        record["workers"] = {
            "base_seed": old["base_seed"],
            "states": {worker: _random_state(state) for worker, state in old["workers"].items()},
            "dataset": None,
            "are_lost": old["lost_workers"],
        }
    return record


def _random_state(old: dict[str, Any]) -> RandomState:
    return RandomState(rng=old["generators"], attributes=_attributes(old["attributes"]))
