"""``MockCommunicationAdapter``, an in-memory fake of the channel that carries commands to workers."""

from __future__ import annotations

from procguard.adapters import MockCommunicationAdapter
from procguard.guard.communication.mock import SENT_KEPT_MAX, Sent


def test_the_history_of_sent_commands_stores_copies_of_the_arguments_and_has_a_maximum_length() -> None:
    with MockCommunicationAdapter() as adapter:
        adapter.register_worker("a")
        step = {"folders": ["x"]}
        assert adapter.send_command("a", "save", step=step) is True
        step["folders"].append("y")
        adapter.send_command("nobody", "save")
        assert list(adapter.sent) == [Sent("a", "save", {"step": {"folders": ["x"]}})]
        for _ in range(SENT_KEPT_MAX + 1):
            adapter.send_command("a", "look")
        assert len(adapter.sent) == SENT_KEPT_MAX


def test_commands_succeed_again_after_a_workers_failing_command_callback_is_removed() -> None:
    with MockCommunicationAdapter(host="h", port_base=1, timeout=2) as adapter:
        adapter.register_worker("a")
        adapter.set_command_callback("a", lambda command, arguments: 1 / 0)
        assert adapter.request("a", "look").error == "ZeroDivisionError: division by zero"
        adapter.set_command_callback("a", None)
        assert adapter.request("a", "look").ok


def test_the_mock_adapter_has_no_message_size_limits():
    with MockCommunicationAdapter() as adapter:
        adapter.register_worker("a")
        assert adapter.send_command("a", "c" * 300, data="x" * 100_000)
