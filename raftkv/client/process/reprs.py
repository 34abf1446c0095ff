"""The `__repr__` of recipes and of what they hold, for notebooks, debuggers and logs. It sends no request."""

from typing import Any

from raftkv.errors import RaftKVError


def shown(thing: Any) -> str:
    """Return a text such as `<Lock 'merge': held, token 41, 8.2 s left>`."""
    made_with: tuple[Any, ...] = getattr(thing, "_made_with", ((), {}))[0]
    try:
        name = made_with[1] if len(made_with) > 1 else thing.id
        state = ", ".join(_state(thing))
    except (RaftKVError, AttributeError):  # for example, a lease that is not granted yet has no id
        return f"<{type(thing).__name__}>"
    text = f"{type(thing).__name__} {(name.decode(errors='replace') if isinstance(name, bytes) else name)!r}"
    return f"<{text}: {state}>" if state else f"<{text}>"


def _state(thing: Any) -> list[str]:
    """Describe whether the object is held, and for how long at least. Empty if it cannot be held, like a queue."""
    is_held = getattr(thing, "held", None)
    if is_held is False:
        return ["not held"]
    try:
        if peek := getattr(getattr(thing, "_async", thing), "_peek_valid_for", None):
            valid_s = peek()
        elif hasattr(thing, "lost"):
            valid_s = 0.0 if thing.lost.is_set() else thing.valid_for
        else:
            return []
        if valid_s <= 0:
            return ["lost"]
        found = ["held"] if is_held else []
        if hasattr(thing, "token"):
            found.append(f"token {thing.token}")
        if is_held or not found:
            found.append(f"{valid_s:.1f} s left")
        return found
    except RaftKVError:
        return ["not held"]
