"""All uses of PyTorch's private API, of garbage collector searches and of stack frames in this adapter.

Each module covers one subject. The names below are used as ``internals.name``. Import ``cudnn``, ``ddp``,
``loaders``, ``flat_parameters``, ``frames``, ``local_variables`` and ``references`` directly.
``tests/adapters/torch/test_internals.py`` checks this package against each supported PyTorch version.
"""

from __future__ import annotations

from procguard.adapters.torch.internals.autograd import autograd_nodes_created as autograd_nodes_created
from procguard.adapters.torch.internals.autograd import current_autograd_node as current_autograd_node
from procguard.adapters.torch.internals.autograd import current_backward as current_backward
from procguard.adapters.torch.internals.autograd import is_saved_for_backward as is_saved_for_backward
from procguard.adapters.torch.internals.autograd import queue_backward_callback as queue_backward_callback
from procguard.adapters.torch.internals.callers import STATEMENT_CACHE_SIZE as STATEMENT_CACHE_SIZE
from procguard.adapters.torch.internals.callers import find_caller as find_caller
from procguard.adapters.torch.internals.callers import first_caller_outside as first_caller_outside
from procguard.adapters.torch.internals.callers import is_advanced_by_call as is_advanced_by_call
from procguard.adapters.torch.internals.callers import is_called_by_script as is_called_by_script
from procguard.adapters.torch.internals.callers import script_statements as script_statements
from procguard.adapters.torch.internals.collector import referents as referents
from procguard.adapters.torch.internals.collector import referrers as referrers
from procguard.adapters.torch.internals.collector import (
    without_garbage_collection as without_garbage_collection,
)
from procguard.adapters.torch.internals.data_loading import is_split_by_node as is_split_by_node
from procguard.adapters.torch.internals.data_loading import keep_worker_queues_open as keep_worker_queues_open
from procguard.adapters.torch.internals.data_loading import pin_memory as pin_memory
from procguard.adapters.torch.internals.dynamo import COMPILED_MODULE as COMPILED_MODULE
from procguard.adapters.torch.internals.dynamo import GraphSplittingModule as GraphSplittingModule
from procguard.adapters.torch.internals.dynamo import outside_of_dynamo as outside_of_dynamo
from procguard.adapters.torch.internals.fsdp import fsdp1_shard as fsdp1_shard
from procguard.adapters.torch.internals.fsdp import fsdp_parameter_groups as fsdp_parameter_groups
from procguard.adapters.torch.internals.fsdp import fsdp_parameters as fsdp_parameters
from procguard.adapters.torch.internals.fsdp import is_fsdp1_flattened as is_fsdp1_flattened
from procguard.adapters.torch.internals.fsdp import is_fsdp1_view as is_fsdp1_view
from procguard.adapters.torch.internals.fsdp import is_fsdp_module as is_fsdp_module
from procguard.adapters.torch.internals.fsdp import reshard_fsdp1 as reshard_fsdp1
from procguard.adapters.torch.internals.modules import EXTRA_STATE_SUFFIX as EXTRA_STATE_SUFFIX
from procguard.adapters.torch.internals.modules import PRUNED_SUFFIXES as PRUNED_SUFFIXES
from procguard.adapters.torch.internals.modules import STATE_DICT_METHODS as STATE_DICT_METHODS
from procguard.adapters.torch.internals.modules import WRAPPER_ATTRS as WRAPPER_ATTRS
from procguard.adapters.torch.internals.modules import NormBase as NormBase
from procguard.adapters.torch.internals.modules import buffers_of as buffers_of
from procguard.adapters.torch.internals.modules import children_of as children_of
from procguard.adapters.torch.internals.modules import has_state_dict_hooks as has_state_dict_hooks
from procguard.adapters.torch.internals.modules import hooks_of as hooks_of
from procguard.adapters.torch.internals.modules import non_persistent_buffers as non_persistent_buffers
from procguard.adapters.torch.internals.modules import non_persistent_names_of as non_persistent_names_of
from procguard.adapters.torch.internals.modules import own_parameters_of as own_parameters_of
from procguard.adapters.torch.internals.modules import parameter_ids as parameter_ids
from procguard.adapters.torch.internals.modules import pruned_names as pruned_names
from procguard.adapters.torch.internals.modules import registries_of as registries_of
from procguard.adapters.torch.internals.optimizers import SCHEDULE_ATTRS as SCHEDULE_ATTRS
from procguard.adapters.torch.internals.optimizers import is_optimizer_key as is_optimizer_key
from procguard.adapters.torch.internals.optimizers import last_phase as last_phase
from procguard.adapters.torch.internals.optimizers import nested_schedulers as nested_schedulers
from procguard.adapters.torch.internals.optimizers import set_last_lr as set_last_lr
from procguard.adapters.torch.internals.optimizers import (
    unscales_gradients_itself as unscales_gradients_itself,
)
from procguard.adapters.torch.internals.process_groups import default_store as default_store
from procguard.adapters.torch.internals.process_groups import (
    find_dec_pending_event_queries as find_dec_pending_event_queries,
)
from procguard.adapters.torch.internals.process_groups import gloo_options as gloo_options
from procguard.adapters.torch.internals.process_groups import nccl_options as nccl_options
from procguard.adapters.torch.internals.tensors import base_of as base_of
from procguard.adapters.torch.internals.tensors import copy_all as copy_all
from procguard.adapters.torch.internals.tensors import custom_device_type as custom_device_type
from procguard.adapters.torch.internals.tensors import divide_all as divide_all
from procguard.adapters.torch.internals.tensors import flatten_all as flatten_all
from procguard.adapters.torch.internals.tensors import norms_of_all as norms_of_all
from procguard.adapters.torch.internals.tensors import scale_all as scale_all
from procguard.adapters.torch.internals.tensors import shard_and_spec as shard_and_spec
from procguard.adapters.torch.internals.tensors import stream_ids as stream_ids
from procguard.adapters.torch.internals.tensors import tree_leaves as tree_leaves
from procguard.adapters.torch.internals.tensors import version_of as version_of
from procguard.adapters.torch.internals.tensors import zero_all as zero_all
