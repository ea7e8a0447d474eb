"""Parsing of torchrun's ``--rdzv-endpoint`` and ``--rdzv-conf`` flags for ProcGuard's rendezvous backend.

The endpoint is the address of the lighthouse, the server that runs the rendezvous.
"""

from __future__ import annotations

import pytest

from procguard.adapters.torchelastic.parameters import parse_parameters
from procguard.errors import UsageError


def test_torchs_standard_rdzv_conf_keys_are_parsed_into_timeouts_and_a_node_rank() -> None:
    conf = {"join_timeout": "20", "last_call_timeout": "1.5", "node_rank": "3", "is_host": "1"}
    found = parse_parameters("host:29510", 1, 4, conf, "")
    assert found.limits == (1, 4, 1.5, None)
    assert (found.node_rank, found.join_timeout_s, found.connect_timeout_s) == (3, 20.0, 60.0)


def test_the_lighthouse_environment_variable_is_used_only_if_rdzv_endpoint_is_empty() -> None:
    assert parse_parameters("", 1, 1, {}, "host")[:2] == ("host", "PROCGUARD_LIGHTHOUSE")
    assert parse_parameters("here", 1, 1, {}, "host")[:2] == ("here", "--rdzv-endpoint")


@pytest.mark.parametrize(
    ("conf", "message"),
    [
        ({"join_timout": "3"}, "'join_timout'"),
        ({"join_timeout": "soon"}, "join_timeout 'soon'"),
        ({"last_call_timeout": "nan"}, "last_call_timeout 'nan'"),
        ({"node_rank": "-1"}, "node_rank '-1'"),
    ],
)
def test_an_unknown_key_or_invalid_value_in_rdzv_conf_raises_an_error_that_names_it(
    conf: dict[str, str], message: str
) -> None:
    with pytest.raises(UsageError) as raised:
        parse_parameters("host", 1, 1, conf, "")
    assert message in str(raised.value)


def test_a_missing_lighthouse_address_raises_an_error_that_suggests_rdzv_endpoint() -> None:
    with pytest.raises(UsageError, match="--rdzv-endpoint HOST:29510"):
        parse_parameters(" ", 1, 1, {}, "")
