"""``as_process_group()`` supplies defaults for the optional parts of ProcGuard's ``ProcessGroup`` interface.

A custom process group may either subclass ``ProcessGroup`` or be duck-typed.
"""

from __future__ import annotations

from concurrent.futures import Future
from contextlib import closing

import numpy as np
import pytest

from procguard.client.step.process_group import ProcessGroup, as_process_group
from procguard.errors import UsageError
from tests.client.fakes import FakeGroup
from tests.replicas import ReplicaSet


class Subclass(FakeGroup, ProcessGroup):
    pass


class WithoutInPlace(FakeGroup):
    """A duck-typed group whose ``allreduce`` has no ``in_place`` argument."""

    def allreduce(self, buffers, op="sum"):
        return super().allreduce(buffers, op)


@pytest.mark.parametrize("group_class", [Subclass, FakeGroup, WithoutInPlace])
def test_a_process_group_with_only_the_required_methods_can_allreduce_and_commit_a_step(group_class):
    group, gradient = group_class(), np.ones(1)
    with closing(ReplicaSet([group])) as world:
        world.gather()
        (replica,) = world.replicas
        replica.start_quorum()
        work = replica.allreduce(gradient, on_lost=lambda: None)
        group.complete(add=2.0)
        assert isinstance(work.get_future(), Future)
        assert replica.should_commit() and gradient.tolist() == [3.0]


@pytest.mark.parametrize("base", [Subclass, FakeGroup])
def test_supports_authentication_is_true_only_for_a_process_group_that_defines_authenticate(base):
    class Authenticating(base):
        def authenticate(self, secret):
            self.secret = secret

    assert not as_process_group(base()).supports_authentication
    assert as_process_group(Authenticating()).supports_authentication


def test_optional_attributes_set_on_a_duck_typed_process_group_override_the_defaults():
    group = FakeGroup()
    adapted = as_process_group(group)
    assert (adapted.given_host, adapted.confirms_steps, adapted.confirm(3)) == (None, False, None)
    group.given_host, group.confirms_steps, group.confirm = "node-7", True, lambda step: step
    assert (adapted.given_host, adapted.confirms_steps, adapted.confirm(3)) == ("node-7", True, 3)
    assert as_process_group(adapted) is adapted


def test_the_error_for_an_object_that_is_not_a_process_group_names_its_type():
    with pytest.raises(UsageError, match=r"builtins\.object"):
        as_process_group(object())
