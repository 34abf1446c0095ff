"""A client process is copied: by a fork in C, and as a memory snapshot that is restored. All copies go on writing."""

import sys
from collections import Counter
from typing import Final, Sequence

from raftkv_jepsen.clients import copies
from raftkv_jepsen.machines.process import Process, raftkv_environment
from raftkv_jepsen.nemesis.context import FaultType, Injection, NemesisContext

COPIES: Final = 4
END_S: Final = 60.0


def check_answers(lines: Sequence[str]) -> None:
    """Raises AssertionError unless each acknowledged increment was applied, and none more than once."""
    values = Counter(int(line) for line in lines if line != copies.UNKNOWN)
    repeated = sorted(value for value, count in values.items() if count > 1)
    assert not repeated, f"increments of copied processes were lost: several got the values {repeated[:10]}"
    assert max(values, default=0) <= len(lines), f"{len(lines)} increments of copied processes reached {max(values)}"


def copy_client(context: NemesisContext) -> Injection:
    """A client process is copied, and all copies increment one key. Their answers are checked when this is healed."""
    key = f"copies-{context.draw.getrandbits(48):x}"
    output = context.directory / f"{key}.answers"
    variables = {"RAFTKV_ENDPOINTS": context.cluster.endpoints, "RAFTKV_CLUSTER_NAME": context.cluster.cluster_name}
    if context.login is not None:
        variables["RAFTKV_USER"] = ":".join(context.login)
    process = Process(
        [sys.executable, "-m", copies.__name__, key, str(COPIES)],
        context.directory / f"{key}.log",
        environment=raftkv_environment(variables),
        stdout_path=output,
    )

    def heal() -> None:
        (context.directory / key).touch()
        try:
            assert process.wait_exit(END_S) == 0, f"a copy has failed: {process.log_text()[-2000:]}"
        finally:
            process.kill()
        check_answers(output.read_text().split())

    return Injection(f"{COPIES} copies of a client increment {key}", heal)


KINDS: Final = (FaultType("copy-client", "copy", copy_client, own=True),)
