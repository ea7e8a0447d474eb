"""Parsing of torchrun's rendezvous flags."""

from __future__ import annotations

import pytest

from procguard.adapters.torchelastic.parameters import parse_parameters
from procguard.errors import UsageError


def test_torchs_standard_keys_are_accepted() -> None:
    conf = {"join_timeout": "20", "last_call_timeout": "1.5", "node_rank": "3", "is_host": "1"}
    found = parse_parameters("host:29510", 1, 4, conf, "")
    assert found.limits == (1, 4, 1.5, None)
    assert (found.node_rank, found.join_timeout_s, found.connect_timeout_s) == (3, 20.0, 60.0)


def test_the_lighthouse_address_falls_back_to_the_environment() -> None:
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
def test_the_error_names_an_invalid_option(conf: dict[str, str], message: str) -> None:
    with pytest.raises(UsageError) as raised:
        parse_parameters("host", 1, 1, conf, "")
    assert message in str(raised.value)


def test_a_missing_address_is_rejected_with_a_hint() -> None:
    with pytest.raises(UsageError, match="--rdzv-endpoint HOST:29510"):
        parse_parameters(" ", 1, 1, {}, "")
