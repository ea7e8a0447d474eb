"""The private PyTorch API behaves as ``internals`` assumes, and no other module of the adapter uses any.

CI runs this file on the oldest, the pinned and the newest supported PyTorch, and
``make test-torch-versions`` on each minor release.
"""

from __future__ import annotations

import ast
import gc
import inspect
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")

import torch.distributed as dist  # noqa: E402
from torch import nn  # noqa: E402
from torch.nn.utils import prune  # noqa: E402

from procguard.adapters.torch import internals  # noqa: E402
from procguard.adapters.torch.internals import ddp, frames, loaders  # noqa: E402
from procguard.adapters.torch.internals.local_variables import LocalVariables  # noqa: E402

PACKAGE = Path(internals.__file__).parents[1]


def private_names(source, own):
    """Yield the private names in ``source`` that are not in ``own``, and the means to inspect a caller."""
    for node in ast.walk(ast.parse(source)):
        names = []
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) not in ("self", "super()"):
            names = [node.attr]
        elif isinstance(node, (ast.Import, ast.ImportFrom)):
            paths = [getattr(node, "module", None) or "", *(each.name for each in node.names)]
            names = ".".join(paths).split(".")
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and "_" in node.value:
            names = [node.value]
        for name in names:
            is_private = re.fullmatch(r"_[A-Za-z]\w*", name) and name not in own
            if is_private or name in ("gc", "dis", "currentframe", "f_back"):
                yield name


def test_only_the_internals_module_uses_private_names_frames_or_the_garbage_collector():
    own = {"_replace", "_asdict", "_fields", "_exit"}
    for path in [*PACKAGE.rglob("*.py"), *PACKAGE.parents[1].glob("client/**/*.py")]:
        own |= set(
            re.findall(r'(?:def |self\.|vars\(\w+\)\.setdefault\("|vars\(self\)\[")(_\w+)', path.read_text())
        )
    own -= {"_version", "_schedulers"}  # PyTorch has these too
    found = {
        str(path.relative_to(PACKAGE)): set(private_names(path.read_text(), own))
        for path in PACKAGE.rglob("*.py")
    }
    assert "gc" in found.pop("internals/collector.py")
    assert "_getframe" in found.pop("internals/callers.py")
    assert {"_version", "_pytree"} <= found.pop("internals/tensors.py")
    assert "_schedulers" in found.pop("internals/optimizers.py")
    for name in ("autograd", "data_loading", "dynamo", "fsdp", "loader_workers", "modules", "process_groups"):
        assert found.pop(f"internals/{name}.py")
    assert "_cudnn_rnn" in found.pop("internals/cudnn.py")
    assert "_rebuild_buckets" in found.pop("internals/ddp.py")
    assert "_get_iterator" in found.pop("internals/loaders.py")
    assert "_getframe" in found.pop("internals/local_variables.py")
    assert "_getframe" in found.pop("internals/frames.py")
    assert "gc" in found.pop("internals/references.py")
    assert "_fqns" in found.pop("internals/flat_parameters.py")
    # The export tests use these.
    assert found.pop("state/description/lightning.py") == {"_hparams_name", "_make_pruning_permanent"}
    assert found.pop("state/description/hugging_face.py") == {
        "_checkpoint_conversion_mapping",
        "_keys_to_ignore_on_save",
        "_tied_weights_keys",
    }
    # This is Accelerate's, which the test of its restored counts uses.
    assert found.pop("state/script/accelerator.py") == {"_models"}
    # These are Fabric's, which the tests of epoch loops use.
    assert found.pop("state/script/wrappers.py") <= {
        "_FabricModule",
        "_FabricOptimizer",
        "_forward_module",
        "_strategy",
    }
    # These hold the private names of their frameworks, which test_framework_internals checks.
    front_ends = "one_world/lightning", "one_world/transformers"
    found = {name: names for name, names in found.items() if not name.startswith(front_ends)}
    assert {name: names for name, names in found.items() if names} == {}


def test_the_private_iterators_of_a_loader_have_the_members_that_their_subclasses_use():
    source = inspect.getsource(torch.utils.data.dataloader)
    tree = ast.parse(inspect.getsource(loaders))
    used = {node.attr for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
    used |= {node.name for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)}
    private = {name for name in used - {"_tracker", "_chosen_seed"} if re.match("_[A-Za-z]", name)}
    assert len(private) > 8 and {name for name in private if not re.search(rf"\b{name}\b", source)} == set()


def keep_gradients(state, bucket):
    (future := torch.futures.Future()).set_result(bucket.buffer())
    return future


@pytest.mark.parametrize("is_static", [False, True])
def test_rehearsed_backward_passes_sort_the_buckets_of_ddp(is_static):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model = nn.parallel.DistributedDataParallel(
            nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)), static_graph=is_static
        )
        model.register_comm_hook(state := object(), keep_gradients)
        order = [list(model.parameters())[index] for index in (2, 0, 3, 1)]
        assert ddp.has_reducer(model) and ddp.hook_states(model) == [state] and not ddp.has_trained(model)
        for _ in range(1 + is_static):
            assert not ddp.sort_buckets(model)
            ddp.rehearse_backward(model, order)
        assert ddp.sort_buckets(model) and ddp.has_trained(model)
        assert list(map(id, ddp.bucket_order(model))) == list(map(id, order))
    finally:
        dist.destroy_process_group()


def test_the_pruned_parameters_and_the_non_persistent_buffers_of_a_module():
    prune.identity(layer := nn.Linear(1, 1), "bias")
    layer.register_buffer("cache", torch.ones(1), persistent=False)
    assert internals.pruned_names(layer) == ["bias"] and list(internals.non_persistent_buffers(layer)) == [
        "cache"
    ]
    assert set(internals.own_parameters_of(layer)) == {"weight", "bias_orig"}
    assert internals.children_of(nn.Sequential(layer)) == {"0": layer} and internals.custom_device_type()


@pytest.mark.filterwarnings("ignore")  # raised while the compiler is imported
def test_dynamo_splits_the_graph_of_a_module_that_poses_as_ddp():
    class Net(internals.GraphSplittingModule):
        def forward(self, inputs):
            return self.layers(inputs)

    net, graphs = Net(), []
    net.layers = nn.Sequential(nn.Linear(512, 512), nn.Linear(512, 512))
    net.split_graphs(1)
    torch.compile(net, backend=lambda graph, _: graphs.append(graph) or graph, fullgraph=True)(
        torch.ones(512)
    )
    assert len(graphs) == 2


def test_a_callee_assigns_the_local_variables_of_a_running_function():
    def hook():
        assert LocalVariables.of_caller(["position", "no_such_variable"]) is None
        LocalVariables.of_caller(["position", "other"])["position"] += 5

    def loop():
        position, other = 1, 2
        hook()
        return position, other

    assert loop() == (6, 2)


def test_in_place_copies_increment_the_version():
    targets = [torch.zeros(2), torch.zeros(3)]
    before = internals.version_of(targets[1])
    internals.copy_all(targets, [torch.ones(2), torch.ones(3)], non_blocking=True)
    assert torch.cat(targets).tolist() == [1] * 5 and internals.version_of(targets[1]) > before


def test_foreach_operators_and_the_tables_of_a_module():
    tensors = [torch.ones(4, dtype=torch.half), torch.ones(9, dtype=torch.half)]
    internals.scale_all(tensors, torch.tensor(8.0))
    internals.divide_all(tensors, torch.tensor(4.0))
    assert torch.stack(internals.norms_of_all(tensors, 2, dtype=torch.float)).tolist() == [4, 6]
    assert torch.stack(internals.norms_of_all(tensors, torch.inf, dtype=torch.double)).tolist() == [2, 2]
    internals.zero_all(tensors)
    assert not torch.cat(tensors).any()
    model = nn.Sequential(nn.Linear(1, 1), nn.Sequential(norm := nn.BatchNorm1d(1)))
    assert internals.parameter_ids(model) == set(map(id, model.parameters()))
    assert internals.buffers_of(norm)["running_mean"] is norm.running_mean
    assert not torch.version.cuda or iter(internals.stream_ids(torch.device("cuda", 0)))


def test_a_callback_queued_in_a_backward_pass_runs_at_its_end():
    seen, leaf = [], torch.ones(1, requires_grad=True)

    def hook(gradient):
        seen.append((internals.current_backward() >= 0, internals.current_autograd_node().name()))
        internals.queue_backward_callback(lambda: seen.append(leaf.grad.item()))

    doubled = 2 * leaf
    doubled.register_hook(hook)
    doubled.sum().backward()
    assert seen == [(True, "MulBackward0"), 2.0] and internals.current_backward() == -1


def test_optimizers_schedulers_and_scalers():
    parameters = [nn.Parameter(torch.ones(1))]
    optimizer, schedulers = torch.optim.SGD(parameters, lr=1), torch.optim.lr_scheduler
    assert internals.unscales_gradients_itself(torch.optim.Adam(parameters, fused=True))
    assert not internals.unscales_gradients_itself(optimizer)

    inner = [schedulers.ConstantLR(optimizer), schedulers.ExponentialLR(optimizer, 0.5)]
    assert internals.nested_schedulers(schedulers.ChainedScheduler(inner)) == inner
    assert internals.nested_schedulers(schedulers.SequentialLR(optimizer, inner, [1])) == inner
    assert internals.last_phase(schedulers.SequentialLR(optimizer, inner, [3]).state_dict())[0] == 3
    internals.set_last_lr(plateau := schedulers.ReduceLROnPlateau(optimizer), [0.25])
    assert plateau.get_last_lr() == [0.25]

    scaler, callers = torch.amp.GradScaler("cpu"), []
    optimizer.register_step_pre_hook(lambda *_: callers.append(internals.find_caller(type(scaler), "step")))
    scaler.scale(parameters[0].sum()).backward()
    scaler.step(optimizer)
    optimizer.step()
    assert callers == [scaler, None]


@pytest.mark.filterwarnings("ignore")  # raised while the compiler is imported
def test_wrappers_and_norms():
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

    wrapped = torch.compile(checkpoint_wrapper(nn.Linear(1, 1)), backend="eager")
    assert list(wrapped.named_modules())[-1][0] == ".".join(internals.WRAPPER_ATTRS)
    assert all(issubclass(each, internals.NormBase) for each in (nn.BatchNorm2d, nn.InstanceNorm1d))
    assert internals.tree_leaves({"a": [1, (2,)]}) == [1, 2] and internals.pin_memory(["text"]) == ["text"]


def test_fsdp_and_process_groups():
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model = nn.Linear(2, 2)
        assert not internals.is_fsdp_module(model)
        fully_shard(model, mesh=init_device_mesh("cpu", (1,)))
        (group,) = internals.fsdp_parameter_groups(model)
        assert internals.is_fsdp_module(model) and group.mesh_info.mesh.mesh.tolist() == [0]
        assert list(map(id, internals.fsdp_parameters(group))) == list(map(id, model.parameters()))
        shard, spec = internals.shard_and_spec(model.weight)
        assert torch.equal(shard, model.weight.to_local()) and spec.placements == model.weight.placements
    finally:
        dist.destroy_process_group()
    options = internals.gloo_options(timedelta(seconds=7), [dist.ProcessGroupGloo.create_device("127.0.0.1")])
    assert dist.ProcessGroupGloo(dist.HashStore(), 0, 1, options).options._timeout == timedelta(seconds=7)


def test_a_generator_can_tell_a_call_from_a_for_loop():
    def generator():
        yield internals.is_advanced_by_call()

    assert next(generator()) is True
    for is_call in generator():
        assert is_call is False


def test_a_forward_pass_creates_nodes_and_saves_its_weights_until_backward():
    layer, before = nn.Linear(2, 2), internals.autograd_nodes_created()
    with torch.no_grad():
        layer(torch.ones(2))
    assert internals.autograd_nodes_created() == before and not internals.is_saved_for_backward(layer.weight)
    loss = layer(layer(torch.ones(1, 2))).sum()
    assert internals.autograd_nodes_created() > before and internals.is_saved_for_backward(layer.weight)
    loss.backward()
    assert not internals.is_saved_for_backward(layer.weight)


def test_the_script_is_told_apart_from_procguard_and_its_running_statements_are_found():
    def getter():
        return internals.is_called_by_script("getter")

    assert getter() and not eval("getter()", {"__name__": "procguard.example", "getter": getter})
    for number in range(1):
        ((statements, names),) = [next(internals.script_statements()) for _ in range(1)]
        assert list(map(type, statements)) == [ast.Assign, ast.For] and names["number"] == number


def test_threads_can_inspect_a_script_concurrently():
    def count(_):
        internals.callers._statements_at.cache_clear()
        return len(next(internals.script_statements())[0])

    gc.callbacks.append(switch_threads := lambda *_: time.sleep(1e-4))
    try:
        with ThreadPoolExecutor(2) as threads:
            assert list(threads.map(count, range(10))) == [1] * 10
    finally:
        gc.callbacks.remove(switch_threads)


@pytest.mark.parametrize(
    ("body", "is_raising"),
    [("[][0] = 1", True), ("()[:1] = []", True), ("del [][0]", True), ("break", False)],
)
def test_a_generator_knows_whether_an_error_in_its_loop_closes_it(body, is_raising):
    seen = []

    def epochs():
        consumer = frames.consumer_code()
        try:
            yield
        finally:
            seen.append(frames.is_raising_in(consumer))

    with suppress(IndexError, TypeError):
        exec(f"for _ in epochs(): {body}", {"epochs": epochs})
    assert seen == [is_raising]
