"""Plans the file that ``LightningModule.load_from_checkpoint`` loads. It holds no optimizer state.

PyTorch is not imported, so ``dcp_files`` builds the ``torch.save`` archive. The job has recorded its
hyperparameters as such an archive, whose pickle is extended with the weights without being loaded.
"""

from __future__ import annotations

import io
import zipfile
from collections.abc import Iterator
from functools import partial
from typing import Any, BinaryIO

from procguard.snapshots import dcp_files
from procguard.snapshots.export.description import LightningModule
from procguard.snapshots.export.model import StoredModel
from procguard.snapshots.export.plan import ONLY_FILE, Export
from procguard.snapshots.export.tensors import Reader, Tensor, read_tensor
from procguard.snapshots.format import Damaged, TensorNode
from procguard.snapshots.state_keys import LOOP_PART, SAME_KEY, TYPE_KEY
from procguard.system.text import join_names

ASSUMED_VERSION = "2.0.0"
"""Lightning reads the version only to convert the checkpoints of releases before this one."""
_COMPILED = "_orig_mod."
_WEIGHT_PATH = "/state_dict/"
_NOT_FROM_HOOKS = (
    "loops",
    "callbacks",
    "optimizer_states",
    "lr_schedulers",
    "hyper_parameters",
    "state_dict",
)
_NUMBER_CODES: dict[str, Any] = {"int64": "q", "float64": "d", "bool": "?"}


class _Unsupported(Exception):
    """Only the script's own classes could rebuild a value."""


def plan_lightning(model: StoredModel, config: dict[str, Any] | None) -> Export:
    """Plan the file. ``config`` replaces the recorded hyperparameters."""
    recorded = model.description.lightning if model.description else None
    if config is None and recorded is None:
        raise model.missing_config_error("lightning", "the run's hparams.yaml")
    parts = model.state.get("parts", {})
    epochs = parts.get(LOOP_PART, {}).get("progress", {}).get("epoch_progress", {})
    entries = {"epoch": epochs.get("current", {}).get("processed", 0), "global_step": model.step}
    if recorded is None:
        recorded = LightningModule(entries=b"")
        entries["pytorch-lightning_version"] = ASSUMED_VERSION
    export = Export()
    converter = _Converter(model, recorded, export)
    hooked = parts.get("hooks", {}).get("checkpoint") or {}  # as on_save_checkpoint has left it
    entries |= converter.entries({key: value for key, value in hooked.items() if key not in _NOT_FROM_HOOKS})
    weights = hooked.get("state_dict") or converter.weights
    if recorded.merges_masks:
        weights = _with_merged_masks(weights, converter.weights)
    entries["state_dict"] = converter.entries(weights)
    if config is not None:
        entries["hyper_parameters"] = config
    elif recorded.omitted:
        export.warnings.append(
            f"the checkpoint lacks the hyperparameters {join_names(recorded.omitted)}. Pass them to "
            "load_from_checkpoint() as keyword arguments."
        )
    if export.skipped:
        export.warnings.append(f"omitted {join_names(export.skipped)}, which only the script can rebuild.")
    export.files[ONLY_FILE] = partial(_write, recorded.entries, entries, export.tensors)
    return export


def _with_merged_masks(state_dict: dict[str, Any], stored: dict[str, Any]) -> dict[str, Any]:
    """Replace ``NAME_orig`` and ``NAME_mask`` of each pruned weight with their product ``NAME``."""
    merged = dict(state_dict)
    for key in state_dict:
        name = key.removesuffix("_orig")
        mask = f"{name}_mask"
        if key != name and mask in merged and {key, mask} <= stored.keys():
            del merged[key], merged[mask]
            merged[name] = stored[key]._replace(mask=stored[mask])
    return merged


class _Converter:
    """Turns saved values into those of a ``torch.save`` archive, and adds their tensors to the export."""

    def __init__(self, model: StoredModel, module: LightningModule, export: Export) -> None:
        self._model = model
        self._export = export
        self.weights = {
            _with_compiled(key.removeprefix(module.prefix), module.compiled): value
            for key, value in (model.tensors | model.other_values).items()
            if key.startswith(module.prefix)
        }

    def entries(self, saved: dict[str, Any]) -> dict[str, Any]:
        converted = {}
        for key, value in saved.items():
            try:
                converted[key] = self._convert(value)
            except _Unsupported:
                self._export.skipped.append(str(key))
        return converted

    def _convert(self, value: Any) -> Any:
        if isinstance(value, TensorNode):
            value = self._model.tensor_at(value, value.key)
        if isinstance(value, Tensor):
            storage = _storage_name(len(self._export.tensors))
            self._export.tensors.append(value)
            return dcp_files.pickled_tensor(storage, value.dtype, tuple(value.shape), value.length)
        if isinstance(value, (list, tuple)):
            return type(value)(map(self._convert, value))
        if not isinstance(value, dict):
            return value
        if TYPE_KEY in value or SAME_KEY in value:
            return self._convert_record(value)
        return {key: self._convert(item) for key, item in value.items()}

    def _convert_record(self, record: dict[str, Any]) -> Any:
        """Convert a dictionary that stands for another value.

        ``TYPE_KEY`` names the type of an encoded value. ``SAME_KEY`` has the path of a value that a hook has
        left unchanged, and that is stored only with the model.
        """
        kind = record.get(TYPE_KEY)
        if (key := record.get(SAME_KEY, "").removeprefix(_WEIGHT_PATH)) in self.weights:
            return self._convert(self.weights[key])
        if kind == "tensor":
            return self._convert(record["data"])
        if kind in ("dict", "OrderedDict", "Counter"):
            return dict(self._convert(record["items"]))
        if kind == "set":
            return set(self._convert(record["items"]))
        if kind == "numbers" and (node := record["items"]).dtype in _NUMBER_CODES:
            pieces = read_tensor(self._model.checkpoint, self._model.tensor_at(node, node.key))
            return memoryview(b"".join(map(bytes, pieces))).cast(_NUMBER_CODES[node.dtype]).tolist()
        raise _Unsupported


def _with_compiled(key: str, compiled: list[str]) -> str:
    """Put back the prefix of each module that ``torch.compile`` wraps, which Lightning keeps in its keys."""
    for prefix in sorted(compiled, reverse=True):  # inner modules first
        if key.startswith(prefix):
            key = prefix + _COMPILED + key.removeprefix(prefix)
    return key


def _storage_name(index: int) -> str:
    """The storages of the recorded hyperparameters have plain numbers."""
    return f"weight-{index}"


def _write(
    recorded: bytes, entries: dict[str, Any], tensors: list[Tensor], file: BinaryIO, read: Reader
) -> None:
    members = dict(_members_of(recorded)) if recorded else {}
    with dcp_files.new_archive(file, dcp_files.pickled_dict(entries, members.get("data.pkl"))) as archive:
        for name, content in members.items():
            if name.startswith("data/"):
                archive.writestr(zipfile.ZipInfo(f"archive/{name}"), content)
        for index, tensor in enumerate(tensors):
            member = zipfile.ZipInfo(f"archive/data/{_storage_name(index)}")
            member.file_size = tensor.length  # lets zipfile switch to ZIP64 for large tensors
            with archive.open(member, "w") as data:
                for piece in read(tensor):
                    data.write(piece)


def _members_of(content: bytes) -> Iterator[tuple[str, bytes]]:
    try:
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            for name in archive.namelist():
                yield name.partition("/")[2], archive.read(name)
    except zipfile.BadZipFile as error:
        raise Damaged(f"the recorded hyperparameters are malformed: {error}") from None
