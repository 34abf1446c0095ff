"""Text for people and logs on one line: stored text cannot add lines or send control sequences to a terminal."""

from typing import Any


def printable(text: str) -> str:
    """Replaces unprintable characters by their Python escapes. Printable text stays as it is, with its backslashes."""
    if text.isprintable():
        return text
    # `repr` is many times as fast as a loop, which counts when a member lists long binary keys. Its escapes of quotes
    # and backslashes are undone. The added double quote makes it escape every single quote.
    return repr(text + '"')[1:-2].replace("\\'", "'").replace("\\\\", "\\")


def json_line(document: Any) -> str:
    """JSON on one line. Unprintable characters become JSON escapes, which mean the same."""
    import json  # imported here because it takes longer than a request of the command line

    text = json.dumps(document, ensure_ascii=False)
    if text.isprintable():
        return text
    return "".join(letter if letter.isprintable() else json.dumps(letter)[1:-1] for letter in text)
