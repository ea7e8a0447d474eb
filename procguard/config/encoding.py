"""Decodes configuration and environment files, accepting the Unicode encodings and line endings of any OS."""

from __future__ import annotations

import codecs

_BYTE_ORDER_MARKS = (
    # UTF-32 must come first, because its little-endian BOM starts with the UTF-16 one.
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "utf-32"),
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "utf-16"),
)
_DOS_END_OF_FILE = "\x1a"


class EncodingError(ValueError):
    """A file is not valid text. The message never quotes the file, which may hold secrets."""

    def __init__(self, preceding_text: str, problem: str) -> None:
        super().__init__(f"{problem}; save as UTF-8")
        self.line = _with_unix_newlines(preceding_text).count("\n") + 1


def decode_text(content: bytes) -> str:
    """Decode UTF-8, or UTF-16 or UTF-32 with a byte order mark, and convert all line endings to LF.

    Legacy encodings such as GBK are rejected, because a wrong guess would silently change paths and values.
    """
    encoding = next((name for marks, name in _BYTE_ORDER_MARKS if content.startswith(marks)), "utf-8")
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        preceding = content[: error.start].decode(encoding, "replace")
        raise EncodingError(preceding, f"the file is not valid {encoding.upper()}") from None
    if "\0" in text:
        raise EncodingError(text.partition("\0")[0], "the file contains a NUL character")
    return _with_unix_newlines(text.lstrip("\ufeff").removesuffix(_DOS_END_OF_FILE))


def _with_unix_newlines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")
