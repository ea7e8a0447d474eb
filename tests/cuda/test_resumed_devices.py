"""Saved tensors return to the restarted rank's devices, as with ``torch.load`` and a ``map_location``."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from procguard import Checkpointer
from procguard.adapters.torch.checkpointing import capture
from procguard.adapters.torch.checkpointing.saving import side_streams
from procguard.adapters.torch.replicas.manager.resumed_state import ResumedState
from procguard.client.step.train_state import StateFns
from tests.cuda.emulator import kernels

pytestmark = pytest.mark.usefixtures("cuda")


class Adopting:
    def __init__(self, values=None):
        self.values = values

    def state_dict(self):
        return {"values": self.values}

    def load_state_dict(self, state):
        self.values = state["values"]


class Copying(Adopting):
    def load_state_dict(self, state):
        self.values.copy_(state["values"])


class Layer(nn.Linear):
    extra = None

    def get_extra_state(self):
        return self.extra

    def set_extra_state(self, state):
        self.extra = state


def tensors_on(*devices):
    return [torch.full((3,), index + 1.0, device=device) for index, device in enumerate(devices)]


def described(tensors):
    return [(str(tensor.device), tensor.tolist()) for tensor in tensors]


def save(directory, model, state):
    with Checkpointer(directory, model, state=state) as checkpointer:
        checkpointer.end_step()


@pytest.mark.parametrize(("home", "second"), [("cuda:2", "cuda:3"), ("cuda:0", "cuda:1"), ("cpu", "cpu")])
def test_tensors_that_training_creates_follow_the_model_to_its_new_device(tmp_path, home, second):
    devices = "cuda:2", "cuda:3", "cpu"
    model = Layer(2, 2).to("cuda:2")
    state = {"object": Adopting(tensors_on(*devices)), "list": tensors_on(*devices)}
    with Checkpointer(tmp_path, model, state=state) as checkpointer:
        model.extra = tensors_on(*devices)
        model.discovered = tensors_on(*devices)
        checkpointer.end_step()

    model = Layer(2, 2).to(home)
    state = {"object": Adopting(), "list": []}
    with Checkpointer(tmp_path, model, state=state):
        for tensors in (state["object"].values, state["list"], model.extra, model.discovered):
            assert described(tensors) == described(tensors_on(home, second, "cpu"))


def test_state_without_a_model_follows_the_current_device(tmp_path):
    with torch.cuda.device(1):
        save(tmp_path, None, {"average": Adopting(tensors_on("cuda"))})
    average = Adopting()
    with torch.cuda.device(2), Checkpointer(tmp_path, state={"average": average}):
        assert described(average.values) == described(tensors_on("cuda:2"))


def test_tensors_that_training_has_moved_return_to_where_they_were_saved(tmp_path):
    model = nn.Linear(2, 2).cuda()
    save(tmp_path, model, {"average": Adopting(tensors_on("cuda", "cpu"))})
    average = Adopting(tensors_on("cpu", "cuda"))
    with Checkpointer(tmp_path, model, state={"average": average}):
        assert described(average.values) == described(tensors_on("cuda", "cpu"))


def test_a_checkpoint_without_devices_follows_the_live_tensors_and_does_not_overwrite_them(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(capture, "record_devices", lambda *_: None)
    save(tmp_path, None, {"average": Adopting(tensors_on("cuda:0", "cpu"))})
    constant = torch.zeros(3, device="cuda:1")
    average = Adopting([constant, torch.zeros(3)])
    with Checkpointer(tmp_path, state={"average": average}):
        assert described(average.values) == described(tensors_on("cuda:1", "cpu"))
    assert not constant.any()


def test_an_object_that_copies_its_state_resumes_on_a_full_device(tmp_path, caplog):
    device = torch.device("cuda:5")
    table = Copying(torch.ones(8 << 20, device=device))
    save(tmp_path, None, {"table": table})
    table.values.zero_()
    torch.cuda.empty_cache()
    allowed = torch.cuda.memory_reserved(device) + table.values.nbytes // 2
    torch.cuda.set_per_process_memory_fraction(allowed / torch.cuda.mem_get_info(device)[1], device)
    try:
        Checkpointer(tmp_path, state={"table": table}).close()
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0, device)
    assert table.values.all()
    assert "no room for the saved 'state.table.values'" in caplog.text


def test_a_managers_registered_state_keeps_its_devices_when_the_top_of_an_epoch_is_undone():
    average = Adopting(tensors_on("cuda:1", "cpu"))
    registered = {"average": StateFns(save=average.state_dict, load=average.load_state_dict)}
    resumed = ResumedState(nn.Module(), [], lambda: registered, lambda: None, is_mid_epoch=True)
    resumed.epoch_begins()
    average.values[0].zero_()
    resumed.restore()
    assert described(average.values) == described(tensors_on("cuda:1", "cpu"))


def test_a_snapshot_includes_the_work_of_a_side_stream(tmp_path):
    average = Copying(torch.zeros(3, device="cuda"))
    with Checkpointer(tmp_path, nn.Linear(2, 2).cuda(), state={"average": average}) as checkpointer:
        with torch.cuda.stream(torch.cuda.Stream()):
            kernels.occupy(1)
            average.values.add_(1)
        checkpointer.end_step()
    average = Copying(torch.zeros(3, device="cuda"))
    with Checkpointer(tmp_path, nn.Linear(2, 2).cuda(), state={"average": average}):
        assert average.values.tolist() == [1, 1, 1]


def test_a_stream_that_keeps_outlasting_the_limit_is_waited_for_less_and_less_often(monkeypatch):
    monkeypatch.setattr(side_streams, "TIMEOUT_S", 0.01)
    streams, parameters = side_streams.SideStreams(), tensors_on("cuda")
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        release = kernels.block()
    try:
        assert [snapshot for snapshot in range(20) if streams.wait(parameters)] == [0, 1, 9]
    finally:
        release.set()
        torch.cuda.synchronize()


def test_an_optimizers_scalars_stay_in_host_memory(tmp_path):
    for is_resumed in (False, True):
        model = nn.Linear(2, 2).cuda()
        optimizer = torch.optim.NAdam(model.parameters())
        with Checkpointer(tmp_path, model, optimizer) as checkpointer:
            if not is_resumed:
                model.weight.sum().backward()
                optimizer.step()
                checkpointer.end_step()
            assert optimizer.state[model.weight]["mu_product"].is_cpu


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_only_a_tensor_that_training_changes_in_place_is_restored_in_place(tmp_path, device):
    for is_resumed in (False, True):
        flat, data = torch.zeros(3, device=device), torch.arange(4.0, device=device)
        values = {"flat": flat, "views": [{"head": flat[:2]}], "batch": data[:2]}
        with Checkpointer(tmp_path, state={"values": values}) as checkpointer:
            values["views"][0]["head"] += 1
            if not is_resumed:
                values["batch"] = data[2:]
                checkpointer.end_step()
    assert (flat.tolist(), data.tolist(), values["batch"].tolist()) == ([2, 2, 0], [0, 1, 2, 3], [2, 3])
