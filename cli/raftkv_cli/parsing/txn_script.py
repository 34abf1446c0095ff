"""Parses the text form of a transaction, which is similar to etcdctl's.

Its parts are the comparisons, the operations if all comparisons are true, and the operations otherwise. One empty line
separates them:

    mod("job/1") = "7"
    value("job/1/state") != "done"

    put job/1/state "running now"
    del job/1/lock

    get job/1/state

Words are quoted as in a shell. What could be meant in two ways is refused, because a wrong guess changes data. The
result is plain data, which the verb `txn` converts to a transaction of the client. Errors have the line and column.
They do not quote the script, because any word of it can be a part of a secret value.
"""

import re
from typing import NamedTuple, Sequence

TARGETS = {
    "version": "version",
    "ver": "version",
    "create": "create",
    "c": "create",
    "mod": "mod",
    "m": "mod",
    "value": "value",
    "val": "value",
    "lease": "lease",
}
"""The targets of comparisons, by their full names and by etcdctl's abbreviations."""
RESULTS = ("=", "!=", ">", "<")
SCRIPT_BYTES_MAX = 16 * 1024 * 1024
ESCAPES = {"n": b"\n", "t": b"\t", "r": b"\r", "0": b"\0", '"': b'"', "\\": b"\\"}
TYPOGRAPHIC = "“”„‟‘’‚‛«»‹›"
NAME_CONTINUES = re.compile(r"\.?[\w-]|/(?!>)", re.ASCII)
STRING_PREFIX = re.compile(rb"\b[bfru]{1,2}$")
EMPTY_PART = "# nothing"
FROM_KEY = b"\0"
RANGES = {b"--prefix": b"", b"--from-key": FROM_KEY}
"""The options of `get` and `del`, with the range end that they stand for."""


class ScriptError(ValueError):
    """The script is invalid. The message has the line number."""


class Comparison(NamedTuple):
    target: str
    key: bytes
    result: str
    operand: bytes | int
    decimal: int = 0
    """For a lease id that is also a decimal number: its value as such. `operand` is its value as hexadecimal."""


class Operation(NamedTuple):
    verb: str
    """put, get or del."""
    key: bytes
    value: bytes = b""
    range_end: bytes = b""
    prefix: bool = False


class Script(NamedTuple):
    comparisons: tuple[Comparison, ...]
    success: tuple[Operation, ...]
    failure: tuple[Operation, ...]


class Line:
    """One line of a script, with the parser's position in it."""

    def __init__(self, number: int, text: str) -> None:
        self.number = number
        self.text = text.rstrip()
        self.position = 0
        self.skip_blanks()

    def next(self, count: int = 1) -> str:
        return self.text[self.position : self.position + count]

    def at_end(self) -> bool:
        return self.position == len(self.text)

    @property
    def is_comment(self) -> bool:
        return self.next() == "#"

    def skip_blanks(self) -> None:
        while self.next() in (" ", "\t"):
            self.position += 1

    def error(self, problem: str, position: int | None = None) -> ScriptError:
        column = (self.position if position is None else position) + 1
        return ScriptError(f"line {self.number}, column {column}: {problem}")


def parse_script(text: str) -> Script:
    """Parses a whole script. Parts can be empty, and lines that start with # are comments. Raises ScriptError."""
    parts: list[list[Line]] = [[]]
    empty_lines = 0  # in a row
    for line in without_heading([Line(number, content) for number, content in enumerate(text.split("\n"), 1)]):
        if line.at_end():
            parts.append([])
            empty_lines += 1
            continue
        if not line.is_comment:
            if empty_lines > 1:
                raise line.error(
                    f"{empty_lines} empty lines come before it, but one separates the parts; to leave a part empty, "
                    f"write {EMPTY_PART!r} in its place"
                )
            parts[-1].append(line)
        empty_lines = 0
    while len(parts) > 3 and not parts[-1]:
        parts.pop()
    if len(parts) > 3:
        fourth = next(part[0] for part in parts[3:] if part)
        raise fourth.error("a fourth part; a transaction has three: comparisons, success and failure")
    return parse_parts(*(*parts, [], [])[:3])


def without_heading(lines: list[Line]) -> list[Line]:
    """Drops the comments before the first comparison, with their empty lines.

    Comments before an operation stay, because they stand for an empty part.
    """
    first = next((place for place, line in enumerate(lines) if not (line.at_end() or line.is_comment)), 0)
    is_comparison = lines[first].text.partition("(")[0].strip() in TARGETS
    return lines[first:] if is_comparison and any(line.is_comment for line in lines[:first]) else lines


def parse_parts(comparisons: Sequence[Line], success: Sequence[Line], failure: Sequence[Line]) -> Script:
    """Parses the three parts. Raises ScriptError."""
    script = Script(
        tuple(parse_comparison(line) for line in comparisons),
        tuple(parse_operation(line) for line in success),
        tuple(parse_operation(line) for line in failure),
    )
    if not any(script):
        raise ScriptError("the transaction is empty")
    if failure and not comparisons:
        raise failure[0].error("it would never run: operations for false comparisons need a comparison", 0)
    return script


def parse_comparison(line: Line) -> Comparison:
    """`target("key") RESULT "operand"`; quotes are needed only around spaces and special characters."""
    opening = line.text.find("(")
    target = TARGETS.get(line.text[line.position : opening].strip() if opening > 0 else "")
    if target is None:
        names = ", ".join(dict.fromkeys(TARGETS.values()))
        raise line.error(f'a comparison looks like mod("key") = "7"; the targets are {names}')
    line.position = opening + 1
    start, key = line.position, read_word(line, stop=")")
    if line.next() != ")":
        raise line.error("the key of a comparison ends with )")
    if not key:
        raise line.error("the key is empty", start)
    line.position += 1
    line.skip_blanks()
    result = line.next(2) if line.next(2) in RESULTS else line.next()
    if result not in RESULTS or line.text[line.position + len(result) :][:1] in ("=", "<", ">", "!"):
        raise line.error(f"the operator must be one of {' '.join(RESULTS)}")
    line.position += len(result)
    line.skip_blanks()
    start = line.position
    if line.at_end():
        raise line.error('the value to compare with is missing; an empty one is ""')
    operand = read_word(line, is_value=True)
    if not line.at_end():
        raise line.error("text after the value is unexpected; quote a value that has spaces")
    if target == "lease" and re.fullmatch(rb"[0-7][0-9a-fA-F]{15}", operand):
        # Other verbs print 16 hexadecimal digits. Scripts may have decimal ids, which have no leading zeros.
        decimal = int(operand) if operand.isdigit() and not operand.startswith(b"0") else 0
        return Comparison(target, key, result, int(operand, 16), decimal)
    return Comparison(target, key, result, operand if target == "value" else read_integer(line, start, target, operand))


def parse_operation(line: Line) -> Operation:
    """`put KEY VALUE`, or `get` and `del` with `KEY`, `KEY RANGE_END`, `KEY --prefix` or `KEY --from-key`."""
    start = line.position
    words: list[tuple[int, bytes]] = []
    while not line.at_end():
        is_value = len(words) == 2 and words[0][1] == b"put"
        words.append((line.position, read_word(line, is_value=is_value)))
    verb = words.pop(0)[1].decode("utf-8", "backslashreplace")
    if verb == "put":
        if len(words) != 2:
            raise line.error("put takes a key and a value, quoted if they have spaces", start)
        operation = Operation("put", words[0][1], words[1][1])
    elif verb in ("get", "del"):
        options = [word for word in words if line.text.startswith("--", word[0])]
        unknown = next((position for position, word in options if word not in RANGES), None)
        if unknown is not None:
            raise line.error("the options here are --prefix and --from-key; quote a key that starts with --", unknown)
        rest = [word for word in words if word not in options]
        if not rest or len(words) > 2:
            raise line.error(
                f"{verb} takes a key, then --prefix, --from-key or a range end; quote a key that has spaces", start
            )
        if len(rest) == 2 and rest[1][1] != FROM_KEY and rest[1][1] <= rest[0][1]:
            raise line.error(f"the range end must come after the key; to {verb} two keys, write two lines", rest[1][0])
        range_end = rest[1][1] if len(rest) == 2 else RANGES[options[0][1]] if options else b""
        operation = Operation(
            verb, rest[0][1], range_end=range_end, prefix=any(word == b"--prefix" for _, word in options)
        )
    elif "(" in verb:
        raise line.error("comparisons belong to the first part, before the first empty line", start)
    else:
        raise line.error("unknown operation; the operations are put, get and del", start)
    if not operation.key:
        raise line.error("the key is empty", words[0][0])
    return operation


def read_word(line: Line, stop: str = "", *, is_value: bool = False) -> bytes:
    r"""Reads one word and the blanks after it.

    As in a shell, a word can have quoted pieces: "..." with escapes, and '...' without.
    """
    line.skip_blanks()
    start, word = line.position, bytearray()
    while not line.at_end() and (letter := line.next()) not in (" ", "\t", stop):
        if letter in "\"'":
            if line.text[start] in "{[" and line.position > start:
                raise line.error(
                    "it looks like JSON, whose quotes would be lost: put it in single quotes, '{...}'", start
                )
            word += read_quoted(line, letter)
            if is_value and is_inner_quote(line, letter, word):
                raise line.error(
                    "a quote inside of the value would be lost: put the value in the other kind of quotes, "
                    r"""as in '{"a": 1}', or write \" in double quotes""",
                    line.position - 1,
                )
        elif letter in TYPOGRAPHIC:
            raise line.error(f"{letter} is a typographic quote: type \" or ', or quote the whole word to keep it")
        elif letter == "\\" and line.text[line.position + 1 : line.position + 2] in ("", " ", "\t", '"', "'"):
            raise line.error("a backslash escapes only in double quotes: quote the whole word")
        elif not letter.isprintable():
            raise line.error(f"the character U+{ord(letter):04X} is not visible: type a space, or quote the whole word")
        else:
            word += letter.encode()
            line.position += 1
    line.skip_blanks()
    return bytes(word)


def is_inner_quote(line: Line, quote: str, before: bytearray) -> bool:
    """Whether the quote that has just closed a piece seems to open a quotation in the value, as in "say "hi"".

    A script makes such a word from "$value". Pieces that it joins on purpose, as in "$host":"$port", are accepted.
    """
    following, other_quote = line.next(), "'" if quote == '"' else '"'
    closing = line.text.find(quote, line.position)
    if following in ("", other_quote) or closing < 0:
        return False
    if quote == "'":
        is_between_strings = before.startswith((b"{", b"[")) and b'"' in before and before.count(b'"') % 2 == 0
        if is_between_strings or before.endswith((b'"', b'":', b'": ')):  # a variable in JSON: '{"a": ['$a']}'
            return False
        if before[-1:].isalpha() and following.isalpha():  # an apostrophe, or b'text'
            return True
    if before.endswith((b"{", b"[")):
        return True
    # "$value" ends with its quote, and a quotation neither starts nor ends in the middle of a name or a path.
    if (
        not line.text.endswith(quote)
        or before.endswith((b"/", b"-", b"_", b".", b"@"))
        or NAME_CONTINUES.match(line.text, closing + 1)
    ):
        return False
    if not before or before[-1] in b" \t\n=:,(>":
        return True
    if before[-1:].isalnum():  # b"text", but not "run"$number"" or "$width"x"$height"
        return following.isalnum() and STRING_PREFIX.search(before[-3:]) is not None
    return following.isalnum()


def read_quoted(line: Line, quote: str) -> bytes:
    start, text = line.position, bytearray()
    line.position += 1
    while not line.at_end():
        letter = line.next()
        line.position += 1
        if letter == quote:
            return bytes(text)
        text += read_escape(line) if letter == "\\" and quote == '"' else letter.encode()
    raise line.error("a closing quote is missing", start)


def read_escape(line: Line) -> bytes:
    letter, digits = line.next(), line.next(3)[1:]
    if letter and letter in ESCAPES:
        line.position += 1
        return ESCAPES[letter]
    if letter == "x" and len(digits) == 2 and all(digit in "0123456789abcdefABCDEF" for digit in digits):
        line.position += 3
        return bytes((int(digits, 16),))
    raise line.error(rf"\{letter} is not an escape; the escapes are \n \t \r \0 \" \\ and \xNN", line.position - 1)


def read_integer(line: Line, start: int, target: str, operand: bytes) -> int:
    try:
        value = int(operand)
    except ValueError:
        wanted = "a whole number" + " or an id of 16 hexadecimal digits" * (target == "lease")
        raise line.error(f"{target} needs {wanted}", start) from None
    if not 0 <= value < 2**63:
        raise line.error(f"{value} is out of range for {target}", start)
    return value
