"""The `#SBATCH` lines of a template and of a payload, and how they combine with a job's resources.

The payload overrides the template, and so do the job's resources. The payload and the resources have to agree.
"""

import math
import re
import shlex
from typing import Any, Final, Iterator, Mapping, NamedTuple, Sequence

from raftkv_cli.jobs.dispatch.executor import Unusable

REFUSED: Final = {
    "array": "only one of its tasks could claim the job; submit a sweep instead",
    "wrap": "the payload is the script",
    "clusters": "the dispatcher sees only the batch jobs of its own cluster",
    "uid": "the dispatcher sees only the batch jobs of its own account",
    "wait": "the dispatcher cannot wait for a batch job; use `raftkv job wait`",
    "export-file": "the batch job needs the variables of raftkv; use --export",
    **dict.fromkeys(("test-only", "help", "usage", "version"), "it submits nothing"),
}
RESOURCE_OF: Final = {
    **dict.fromkeys(("gpus", "gpus-per-node", "gpus-per-task", "gpus-per-socket"), "gpu"),
    **dict.fromkeys(("cpus-per-task", "cpus-per-gpu"), "cpu"),
    **dict.fromkeys(("mem", "mem-per-cpu", "mem-per-gpu"), "mem_gb"),
}
COSMETIC: Final = ("job-name", "output", "error", "input", "comment", "chdir", "export", "mail-user", "mail-type")
"""These do not decide when a batch job can start."""
SPREADING: Final = ("nodes", "ntasks", "nodelist", "nodefile")
"""With one of these, the user decides on the number of nodes."""
_KNOWN: Final = (*REFUSED, *RESOURCE_OF, *COSMETIC, *SPREADING, "gres", "ntasks-per-node")
_SHORT: Final = {
    "a": "array", "c": "cpus-per-task", "D": "chdir", "e": "error", "F": "nodefile", "G": "gpus", "h": "help",
    "i": "input", "J": "job-name", "M": "clusters", "n": "ntasks", "N": "nodes", "o": "output", "V": "version",
    "w": "nodelist", "W": "wait",
}  # fmt: skip
_GIB_OF: Final = {"K": 2**-20, "M": 2**-10, "G": 1, "T": 2**10}


class Directive(NamedTuple):
    name: str
    """The option's long name, if this module knows it."""
    value: str
    words: tuple[str, ...]

    @property
    def resource(self) -> str:
        return "gpu" if self.name == "gres" and re.match(r"gpu(:|$)", self.value) else RESOURCE_OF.get(self.name, "")

    def __str__(self) -> str:
        return "#SBATCH " + " ".join(map(_quoted, self.words))


def _quoted(word: str) -> str:
    return '"' + re.sub(r'["\\]', r"\\\g<0>", word) + '"' if re.search(r"""[\s"'#\\]""", word) else word


def directive(name: str, value: object) -> Directive:
    return Directive(name, str(value), (f"--{name}={value}",))


def parse(script: str) -> tuple[list[Directive], str]:
    """Return a script's directives, and its rest from the first command on, where sbatch stops too. Raises Unusable."""
    lines = script.split("\n")
    first_command = next((n for n, line in enumerate(lines) if line.strip()[:1] not in ("", "#")), len(lines))
    found = [each for line in lines[:first_command] if line.startswith("#SBATCH") for each in _parse_line(line)]
    return found, "\n".join(lines[first_command:])


def _parse_line(line: str) -> Iterator[Directive]:
    try:
        words = shlex.split(line.removeprefix("#SBATCH"), comments=True)
    except ValueError as error:
        raise Unusable(f"`{line}` cannot be read: {error}") from None
    options: list[list[str]] = []
    for word in words:
        if word.startswith("-"):
            options.append([word])
        elif options:
            options[-1].append(word)
        else:
            raise Unusable(f"`{line}` cannot work here: it is no option, and heterogeneous jobs are not supported")
    for option in options:
        name, value = _split(option[0])
        value = value or "".join(option[1:2])
        if name in REFUSED:
            raise Unusable(f"`{line}` cannot work here: {REFUSED[name]}")
        if name == "gres":
            yield from (directive(name, item) for item in value.split(","))
        else:
            yield Directive(name, value, tuple(option))


def _split(word: str) -> tuple[str, str]:
    if not word.startswith("--"):
        letters = word.lstrip("-HOQsv")  # These flags can stand before another letter.
        return _SHORT.get(letters[:1], word), letters[1:]
    name, _, value = word[2:].partition("=")
    longer = [known for known in _KNOWN if known.startswith(name)]  # sbatch accepts abbreviations.
    return longer[0] if len(longer) == 1 else name, value


def value_of(directives: Sequence[Directive], name: str, default: str = "") -> str:
    return next((each.value for each in reversed(directives) if each.name == name), default)


def combine(template: list[Directive], payload: list[Directive], resources: Mapping[str, Any]) -> list[Directive]:
    """The directives of a batch job, of which a later one overrides an earlier one. Raises Unusable."""
    overridden = {*resources, *(each.resource for each in payload)} - {""}
    combined = [*(each for each in template if each.resource not in overridden), *payload]
    if not any(each.name in SPREADING for each in combined):
        # Slurm could spread the GPUs over several nodes, and srun would then start the program on each.
        combined.insert(0, directive("nodes", 1))
    for resource, amount in resources.items():
        if own := [each for each in payload if each.resource == resource]:
            if not any(math.isclose(amount, asked, abs_tol=_GIB_OF["M"]) for asked in _amounts(own[-1], combined)):
                raise Unusable(f"`{own[-1]}` does not agree with the job's {resource}={amount}: leave one of them out")
        elif amount and resource == "gpu":
            # The template's model of GPU stays.
            values = [each.value.removeprefix("gpu:") for each in template if each.resource == "gpu"]
            model = "".join(values[-1].rpartition(":")[:2]) if values else ""
            combined.append(directive("gpus", f"{model}{math.ceil(amount)}"))
        elif amount and resource == "cpu":
            combined.append(directive("cpus-per-task", math.ceil(amount)))
        elif amount:
            combined.append(directive("mem", f"{math.ceil(amount / _GIB_OF['M'])}M"))
    gres = {each.value.partition(":")[0]: each.value for each in combined if each.name == "gres"}
    others = [each for each in combined if each.name != "gres"]
    return [*others, directive("gres", ",".join(gres.values()))] if gres else others


def _amounts(own: Directive, directives: Sequence[Directive]) -> list[float]:
    """The amounts of a job's resource that agree with a directive. Empty if only Slurm can know them."""
    try:
        nodes = int(value_of(directives, "nodes", "1"))
        tasks = int(value_of(directives, "ntasks") or nodes * int(value_of(directives, "ntasks-per-node", "1")))
        if own.resource == "mem_gb":
            text = own.value.upper().removesuffix("B")
            amount = float(text.rstrip("KMGT")) * _GIB_OF.get(text[-1:], _GIB_OF["M"])
        else:
            count = own.value.rpartition(":")[2]
            amount = int(count) if count.isdigit() else 1
        cpus = tasks * int(value_of(directives, "cpus-per-task", "1"))
    except ValueError:
        return []
    factors = {
        "gpus": [1],
        "gres": [nodes],
        "gpus-per-node": [nodes],
        "gpus-per-task": [tasks],
        "cpus-per-task": [1, tasks],
        "mem": [1, nodes],
        "mem-per-cpu": [cpus],
    }
    return [amount * factor for factor in factors.get(own.name, ())]
