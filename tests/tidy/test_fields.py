"""Code that uses a command or an answer by position agrees with its layout (raftkv/wire/layouts.py).

The items of these lists have the type Any, so mypy notices neither swapped names nor the view of another command.
Such a line names its layout in a comment, at its end or on the line above: `_, _, key = command  # GetCommand`.
"""

import ast
import re

import pytest

from raftkv.wire import admin_layouts, control_layouts, layouts, user_layouts

LAYOUTS = {
    name: value
    for module in (layouts, admin_layouts, control_layouts, user_layouts)
    for name, value in vars(module).items()
    if hasattr(value, "_fields")
}
# The names by which the product knows a list that has a layout, and a list of such lists.
ONE = r"(_fields\w*\(|self\._?)?(command|answer|operation|inner|compare|kv)\b(?![.(])"
MANY = r"(commands|compares|kvs)\b(?!\.)"
# Parsing only the files that match keeps the test cheap.
MAY_USE_LAYOUTS = re.compile(rf" (= \(?\s*{ONE}|in {MANY}|raftkv\.wire\.\w*layouts|# ({'|'.join(LAYOUTS)})\n)")


def named_layout(node, lines):
    """The layout that a comment names for this node, or None."""
    beside, above = lines[node.lineno - 1].partition("  # ")[2], lines[node.lineno - 2].strip().removeprefix("# ")
    return LAYOUTS.get(beside) or LAYOUTS.get(above)


def name_of(item):
    """The name of a variable or an attribute. It is "" for `_` and for other expressions."""
    return getattr(item, "id", getattr(item, "attr", "")).lstrip("_")


def fits(items, layout, *, is_unpacked):
    """No item has the name of another field. An unpacked name contains that of its own field, as `lease_id` does."""
    fields = layout._fields
    if isinstance(items[-1], ast.Starred):
        items = items[:-1]
    elif len(items) < len(fields) - len(layout._field_defaults):
        return False
    for name, field in zip(map(name_of, items), fields, strict=False):
        if name not in ("", field) and (name in fields or (is_unpacked and f"_{field}_" not in f"_{name}_")):
            return False
    return len(items) <= len(fields)


def by_position(node):
    """The items that a node unpacks or makes an answer of, and whether they need a layout."""
    match node:
        case ast.Assign(targets=[ast.Tuple(items)], value=source) if not isinstance(source, ast.Tuple):
            return items, re.match(ONE, ast.unparse(source))
        case ast.For(target=ast.Tuple(items), iter=source) | ast.comprehension(target=ast.Tuple(items), iter=source):
            return items, re.match(MANY, ast.unparse(source))
        case ast.List([ast.Name("OK"), *_] as items):
            return items, len(items) > 3  # A shorter answer has at most one field after its header.
    return [], False


def operations_read_by(function, lines):
    """The operations as which a function reads `command`. The docstring of a layout begins with its operations."""
    used = []
    for node in ast.walk(function):
        match node:
            case ast.Call(ast.Name(name), [ast.Starred(ast.Name("command"))]):
                used.append(LAYOUTS.get(name))
            case ast.Call(ast.Name("view"), [ast.Name(name), ast.Name("command")]):
                used.append(LAYOUTS.get(name))
            case ast.Assign([ast.Tuple()], ast.Name("command") | ast.Call(args=[ast.Name("command"), *_])):
                used.append(named_layout(node, lines))
    return re.findall("[A-Z_]{3,}", " ".join(re.split("[.:]", layout.__doc__)[0] for layout in used if layout))


def mistakes(text):
    lines, tree = text.split("\n"), ast.parse(text)
    functions = {node.name: node for node in tree.body if isinstance(node, ast.FunctionDef)}
    for node in ast.walk(tree):
        items, needs_layout = by_position(node)
        if items and (layout := named_layout(items[0], lines)):
            if not fits(items, layout, is_unpacked=not isinstance(node, ast.List)):
                yield f"{items[0].lineno}: the fields of {layout.__name__} are {', '.join(layout._fields)}"
        elif needs_layout:
            yield f"{items[0].lineno}: use a view, or name the layout in a comment"
        if isinstance(node, ast.Dict):  # It may be a table of handlers by operation.
            for key, value in zip(node.keys, node.values, strict=True):
                handler = functions.get(getattr(value, "id", None))
                if handler and (read := operations_read_by(handler, lines)) and name_of(key) not in read:
                    yield f"{handler.lineno}: the handler of {name_of(key)} uses the layout of {read[0]}"


@pytest.mark.slow
def test_the_product_agrees_with_its_layouts(project):
    texts = {path: path.read_text() for folder in ("raftkv", "cli") for path in (project / folder).rglob("*.py")}
    users = {path: text for path, text in texts.items() if "[OK, " in text or MAY_USE_LAYOUTS.search(text)}
    found = [f"{path.relative_to(project)}:{mistake}" for path, text in users.items() for mistake in mistakes(text)]
    assert users and not found, "\n".join(found)


@pytest.mark.parametrize(
    ("text", "right", "wrong"),
    [
        ("_, _, %s, flags = command  # DeleteCommand", "key, range_end", "range_end, key"),
        ("# PutCommand\n_, _, key, _, %s = command", "lease, _", "lease"),
        ("_, _, key = command%s", "  # GetCommand", ""),
        ("[key for %s, _, _, _, _ in kvs]  # KeyValueFields", "key, _", "_, key"),
        ("[OK, finish(), %s]  # DeleteAnswer", "count, previous", "previous, count"),
        ("def rule(command): %s(*command).inner\n{RESERVED: rule}", "ReservedCommand", "GuardedCommand"),
    ],
    ids=["swapped names", "missing field", "no layout", "loop", "swapped fields", "wrong view"],
)
def test_a_mistake_is_found(text, right, wrong):
    assert not list(mistakes(text % right))
    assert list(mistakes(text % wrong))
