"""Checks a recorded history again, for example with a new checker."""

from pathlib import Path

from raftkv_jepsen.checkers.verdict import worst
from raftkv_jepsen.history import read_operations
from raftkv_jepsen.workloads.catalogue import judge


def check_again(folder: Path) -> str:
    """Prints the results of the checkers and returns the verdict.

    Logs and stores of the members cannot be checked again.
    """
    with (folder / "history.jsonl").open() as lines:
        verdicts = judge(read_operations(lines))
    for verdict in verdicts:
        print(f"{verdict.word:8} {verdict.checker}  {verdict.detail}".rstrip())
        for fault in verdict.findings[:5]:
            print(f"         {fault}")
    word = worst(verdicts)
    print(word)
    return word
