"""Decodes text documents from files or keys, whichever editor saved them.

Windows editors and shells write a byte order mark (BOM) or UTF-16 (PowerShell's ``>``). Both are detected, by the BOM
or by zero bytes, which text never contains. A legacy code page cannot be detected and a wrong guess would silently
corrupt characters, so such a document is rejected with the location and a fix.

Used by the node for ``--config-file`` and by the recipes for configuration. :func:`readable` covers the other
direction: escaping stored text for a terminal or a web page.
"""

from __future__ import annotations

import codecs
import re

_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # before UTF-16, whose BOM is a prefix of this one
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)

_WESTERN = re.compile(rb"(?:[\x00-\x7f]|[\x80\x85\x91-\x97\xa0-\xff](?![\x80-\xff]))*")
"""Matches Windows-1252 text: isolated accented letters, quotation marks and dashes among ASCII characters."""

_TYPOGRAPHIC = {
    "\u00a0": ("a no-break space", "a plain space"),
    "\u200b": ("a zero-width space", "the line again"),
    "\u201c": ("a curly quotation mark", 'a straight one, "'),
    "\u201d": ("a curly quotation mark", 'a straight one, "'),
}


def decode_text(data: bytes) -> str:
    """Return a document's text, without a byte order mark.

    Args:
        data: The bytes, in UTF-8, or in UTF-16 or UTF-32.

    Raises:
        ValueError: the data is in another encoding. The message gives the location and a fix, and can follow "name: ".

    >>> decode_text("\\ufeffsize: 3".encode("utf-16-le")), decode_text("size: 3".encode("utf-16-be"))
    ('size: 3', 'size: 3')
    >>> decode_text("size: 3\\nname: Café".encode("latin-1"))
    Traceback (most recent call last):
    ValueError: line 2 is not UTF-8 (byte 0xe9), so the text is in another encoding, perhaps Windows-1252: save it as \
UTF-8, or convert it with 'iconv -f WINDOWS-1252 -t UTF-8'
    """
    encoding, start = _encoding_of(data)
    try:
        text = data[start:].decode(encoding)
    except UnicodeDecodeError as error:
        if encoding != "utf-8":
            raise ValueError(
                f"the text starts as {encoding[:6].upper()} but is corrupt at byte {start + error.start}: "
                "save it again as UTF-8"
            ) from None
        line = data.count(b"\n", 0, start + error.start) + 1
        raise ValueError(
            f"line {line} is not UTF-8 (byte 0x{data[start + error.start]:02x}), so the text is in another encoding, "
            f"{_code_page(data)}"
        ) from None
    if "\r" in text and "\n" not in text:  # classic Mac OS line endings, which TOML rejects
        text = text.replace("\r", "\n")
    return text


def _code_page(data: bytes) -> str:
    """Return a hint with the probable encoding and how to convert it.

    Western European accented letters occur singly among ASCII letters. Other scripts produce runs of non-ASCII bytes,
    and a short sample is not enough to identify the script.
    """
    if _WESTERN.fullmatch(data):
        return "perhaps Windows-1252: save it as UTF-8, or convert it with 'iconv -f WINDOWS-1252 -t UTF-8'"
    return (
        "a code page such as Windows-1251, GBK or Shift-JIS: save it as UTF-8, or convert it with "
        "'iconv -f ENCODING -t UTF-8'"
    )


def typographic_hint(text: str) -> str:
    """Return a hint to append to a parse error if the text contains typographic quotes or spaces.

    Parsers report the error after such a character, and editors show nothing unusual.

    >>> typographic_hint("size: 3\\nname:\\u00a0x")
    '; line 2 has a no-break space, as copied from a web page: type a plain space'
    >>> typographic_hint("size: 3")
    ''
    """
    for number, line in enumerate(text.splitlines(), 1):
        for character, (name, plain) in _TYPOGRAPHIC.items():
            if character in line:
                return f"; line {number} has {name}, as copied from a web page: type {plain}"
    return ""


def _encoding_of(data: bytes) -> tuple[str, int]:
    """Return the encoding and the offset at which the text starts."""
    for mark, encoding in _MARKS:
        if data.startswith(mark):
            return encoding, len(mark)
    # A document begins with an ASCII character, whose other bytes are zero in the wider encodings (RFC 4627, 3).
    match [byte != 0 for byte in data[:4]]:
        case [True, False, False, False]:
            return "utf-32-le", 0
        case [False, False, False, True]:
            return "utf-32-be", 0
        case [True, False, *_]:
            return "utf-16-le", 0
        case [False, True, *_]:
            return "utf-16-be", 0
    return "utf-8", 0


def readable(text: str | bytes, *, keep: str = "") -> str:
    r"""Return text that is safe to display: unprintable characters and bytes that are not UTF-8 become escapes.

    Args:
        text: A key, or other text from the store.
        keep: Characters that are not escaped.

    >>> readable(b"app/\xff\n"), readable("a\u202eb")
    ('app/\\xff\\n', 'a\\u202eb')
    """
    if isinstance(text, bytes):
        text = text.decode("utf-8", "surrogateescape")
    if text.isprintable():
        return text
    return "".join(letter if letter.isprintable() or letter in keep else _escape(letter) for letter in text)


def _escape(letter: str) -> str:
    code = ord(letter)
    if 0xDC80 <= code <= 0xDCFF:  # a byte that is not UTF-8, as surrogateescape keeps it
        return f"\\x{code - 0xDC00:02x}"
    return letter.encode("unicode_escape").decode()
