"""Escaping log messages, so that text from remote peers cannot control the terminal or forge log lines."""

from __future__ import annotations

import logging

from procguard.system.log_escaping import escape_log_messages


def test_control_characters_are_escaped_only_in_loggers_whose_name_has_the_given_prefix(caplog, request):
    factory = logging.getLogRecordFactory()
    request.addfinalizer(lambda: logging.setLogRecordFactory(factory))
    escape_log_messages("library.")
    peer = "é 100%\x1b[2J\nforged\udce9"
    logging.getLogger("library.deep.module").warning("Replica %s failed", peer)
    logging.getLogger("application").warning("two\n%s", "lines")
    assert caplog.messages == ["Replica é 100%\\x1b[2J\\nforged\\udce9 failed", "two\nlines"]
    assert logging.makeLogRecord({"msg": "no name"}).getMessage() == "no name"
