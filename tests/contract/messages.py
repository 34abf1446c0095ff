"""How these tests read a message for people. Its facts are promised, and its sentences are not.

Facts are codes, names, numbers, options, and commands to copy. If nothing else tells two causes apart, a key word does.
Output for programs is compared exactly.
"""

import re


def mentions(message, *facts):
    """Whether a text or an error has all facts, in any order. A fact is not a part of a longer word or number."""
    text = message.decode(errors="replace") if isinstance(message, bytes) else str(message)
    return all(re.search(rf"(?<![\w-]){re.escape(fact)}(?![\w-])", text) for fact in facts)
