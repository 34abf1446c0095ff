"""Messages that nobody meant to send: anything that msgpack carries, and good messages with one place changed.

Drawn from the module `random`, in microseconds each, so that a test looks at hundreds.
"""

import random
from typing import Any

INTEGERS = [-(2**63), -(2**31), -2, -1, 0, 1, 2, 3, 7, 127, 255, 2**31, 2**32, 2**63 - 1, 2**63, 2**64 - 1]
TEXTS = ["", "a", "root", "é", "\0", "x" * 40]
LEAVES = [
    lambda: None,
    lambda: random.random() < 0.5,
    lambda: random.choice(INTEGERS),
    lambda: random.randrange(130),
    lambda: random.randbytes(random.randrange(12)),
    lambda: random.choice(TEXTS),
    lambda: random.choice((-1.5, 0.0, 2.0, float("inf"))),
]


def junk(depth: int = 3) -> Any:
    """One item, nested up to `depth`."""
    if depth == 0 or random.random() < 0.6:
        return random.choice(LEAVES)()
    size = random.choice((0, 1, 1, 2, 3, 6))
    if random.random() < 0.8:
        return [junk(depth - 1) for _ in range(size)]
    return {random.choice(TEXTS): junk(depth - 1) for _ in range(size)}


def changed(message: Any) -> Any:
    """The message with one item replaced, added or taken away, at any depth."""
    if not isinstance(message, list) or not message or random.random() < 0.1:
        return junk()
    position, change = random.randrange(len(message)), random.random()
    if change < 0.1:
        return [*message[:position], junk(), *message[position:]]
    if change < 0.2:
        return [*message[:position], *message[position + 1 :]]
    return [*message[:position], changed(message[position]), *message[position + 1 :]]
