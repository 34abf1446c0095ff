"""The `#SBATCH` lines of a template and of a payload, and how they combine with a job's resources.

The payload overrides the template, and so do the job's resources. The payload and the resources have to agree.
"""

import math
import os
import re
import shlex
import signal
from typing import Any, Final, Iterator, Mapping, NamedTuple, Sequence

from raftkv.jobs.model.resources import GPU_MODEL
from raftkv_cli.jobs.scripts.unusable import Unusable

REFUSED: Final = {
    "array": "only one of its tasks could claim the job; submit a sweep instead",
    "wrap": "the payload is the script",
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
GIVEN: Final = "  # from --sbatch"
"""This ends a line that `submit --sbatch` has added. Like an option of sbatch, it overrides a variable SBATCH_..."""
_TASKS_PER: Final = ("ntasks-per-node", "ntasks-per-gpu", "ntasks-per-socket")
_ALIASES: Final = {"tasks-per-node": "ntasks-per-node"}
_KNOWN: Final = (
    *(*REFUSED, *RESOURCE_OF, *COSMETIC, *SPREADING, *_TASKS_PER, *_ALIASES),
    *("gres", "time", "signal", "exclude", "clusters", "requeue", "no-requeue"),
)
_SHORT: Final = {
    "a": "array", "c": "cpus-per-task", "D": "chdir", "e": "error", "F": "nodefile", "G": "gpus", "h": "help",
    "i": "input", "J": "job-name", "M": "clusters", "n": "ntasks", "N": "nodes", "o": "output", "V": "version",
    "t": "time", "w": "nodelist", "W": "wait", "x": "exclude",
    "A": "account", "C": "constraint", "p": "partition", "q": "qos",
}  # fmt: skip
_GIB_OF: Final = {"K": 2**-20, "M": 2**-10, "G": 1, "T": 2**10}


class Directive(NamedTuple):
    name: str
    """The option's long name, if this module knows it."""
    value: str
    words: tuple[str, ...]
    is_given: bool = False
    """It is from `submit --sbatch`."""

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
    first_command = _first_command(lines)
    found = [each for line in lines[:first_command] if line.startswith("#SBATCH") for each in _parse_line(line)]
    return found, "\n".join(lines[first_command:])


def _first_command(lines: Sequence[str]) -> int:
    return next((n for n, line in enumerate(lines) if line.strip()[:1] not in ("", "#")), len(lines))


def given_line(option: str) -> str:
    """The line for a value of `submit --sbatch`. Raises Unusable."""
    name, equals, value = option.partition("=")
    line = f"#SBATCH {name if name.startswith('-') else '--' + name}{equals}{_quoted(value)}{GIVEN}"
    parse(line)
    return line


def with_lines(script: str, added: Sequence[str]) -> str:
    """Put lines before the first command, where they override the script's own directives."""
    lines = script.split("\n")
    first_command = _first_command(lines)
    return "\n".join([*lines[:first_command], *added, *lines[first_command:]])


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
            raise Unusable(f"`{line.removesuffix(GIVEN)}` cannot work here: {REFUSED[name]}")
        if name == "gres":
            yield from (directive(name, item) for item in value.split(","))
        else:
            yield Directive(name, value, tuple(option), line.endswith(GIVEN))


def _split(word: str) -> tuple[str, str]:
    if not word.startswith("--"):
        letters = word.lstrip("-HOQsv")  # These flags can stand before another letter.
        return _SHORT.get(letters[:1], word), letters[1:]
    name, _, value = word[2:].partition("=")
    longer = [known for known in _KNOWN if known.startswith(name)]  # sbatch accepts abbreviations.
    name = longer[0] if len(longer) == 1 else name
    return _ALIASES.get(name, name), value


def value_of(directives: Sequence[Directive], name: str, default: str = "") -> str:
    return next((each.value for each in reversed(directives) if each.name == name), default)


def forbids_requeue(payload: Sequence[Directive]) -> bool:
    """Only the payload counts, because a template may just leave the requeues to the dispatcher."""
    return [each.name for each in payload if each.name in ("requeue", "no-requeue")][-1:] == ["no-requeue"]


def is_batch_script(payload: str) -> bool:
    """Whether a payload was written for sbatch, which demands the first line. --sbatch adds only other lines."""
    return payload.startswith("#!")


def step_signal(directives: Sequence[Directive]) -> int:
    """The signal of a --signal without `B:`, if `stoppable` handles it. Otherwise 0."""
    flags, _, name = value_of(directives, "signal").upper().partition("@")[0].rpartition(":")
    handled = (each for each in (signal.SIGTERM, signal.SIGUSR1) if name in (each.name, each.name[3:], str(int(each))))
    return 0 if "B" in flags else int(next(handled, 0))


def minutes_of(time: str) -> float:
    """Convert a value of --time. It is infinite for no limit, and for what only Slurm can read."""
    if not (found := re.fullmatch(r"(?:(\d+)-)?(\d+(?::\d+){0,2})", time)):
        return math.inf
    parts = [*map(int, found[2].split(":"))]
    # Without days, one or two numbers begin with the minutes.
    units = (60, 1, 1 / 60) if found[1] or len(parts) == 3 else (1, 1 / 60)
    return 24 * 60 * int(found[1] or 0) + sum(n * unit for n, unit in zip(parts, units, strict=False)) or math.inf


def on_cluster(directives: Sequence[Directive], cluster: str) -> list[Directive]:
    """Drop --clusters, which would need Slurm's database. Raises Unusable unless it allows this cluster."""
    if (named := value_of(directives, "clusters")) and not {cluster.lower(), "all"} & {*named.lower().split(",")}:
        raise Unusable(
            f"`#SBATCH --clusters={named}` cannot work here: the dispatcher sees only its own cluster, {cluster}"
        )
    return [each for each in directives if each.name != "clusters"]


def from_directory(payload: Sequence[Directive], directory: str) -> list[Directive]:
    """The payload's directives with the paths that they have if sbatch is called in `directory`."""
    if value_of(payload, "chdir"):  # The other paths are relative to that one.
        bases = {"chdir": directory}
    else:
        bases = dict.fromkeys(("output", "error", "input"), directory.replace("%", "%%"))
    return [
        directive(each.name, os.path.join(bases[each.name], each.value)) if each.name in bases else each
        for each in payload
    ]


def combine(template: list[Directive], payload: list[Directive], resources: Mapping[str, Any]) -> list[Directive]:
    """The directives of a batch job, of which a later one overrides an earlier one. Raises Unusable."""
    resources = dict(resources)
    own_model = f"{resources.pop(GPU_MODEL)}:" if GPU_MODEL in resources else ""
    for each in payload:
        is_other_model = not each.value.removeprefix("gpu:").lower().startswith(own_model.lower())
        if each.resource == "gpu" and is_other_model:
            raise Unusable(f"`{each}` does not agree with the job's {GPU_MODEL}: leave one of them out")
    overridden = {*resources, *(each.resource for each in payload)} - {""}
    if value_of(payload, "gres").lower() == "none":
        template = [each for each in template if each.name != "gres"]
    conflicting = _conflicting(template, payload)
    combined = [*(each for each in template if each.resource not in overridden and each.name != conflicting), *payload]
    has_one_task = value_of(combined, "ntasks") == "1"
    if not any(each.name in SPREADING and not (each.name == "ntasks" and has_one_task) for each in combined):
        # Slurm could spread the GPUs over several nodes, even those of one task, whose srun would then hang.
        combined.insert(0, directive("nodes", 1))
    for resource, amount in resources.items():
        if own := [each for each in payload if each.resource == resource]:
            if not any(math.isclose(amount, asked, abs_tol=_GIB_OF["M"]) for asked in _amounts(own[-1], combined)):
                raise Unusable(f"`{own[-1]}` does not agree with the job's {resource}={amount}: leave one of them out")
        elif amount and resource == "gpu":
            # The template's model of GPU stays, unless the job names one.
            values = [each.value.removeprefix("gpu:") for each in template if each.resource == "gpu"]
            model = "".join(values[-1].rpartition(":")[:2]) if values else ""
            combined.append(directive("gpus", f"{own_model or model}{math.ceil(amount)}"))
        elif amount and resource == "cpu":
            combined.append(directive("cpus-per-task", math.ceil(amount)))
        elif amount:
            combined.append(directive("mem", f"{math.ceil(amount / _GIB_OF['M'])}M"))
    gres = {each.value.partition(":")[0]: each.value for each in combined if each.name == "gres"}
    others = [each for each in combined if each.name != "gres"]
    return [*others, directive("gres", ",".join(gres.values()))] if gres else others


def _conflicting(template: Sequence[Directive], payload: Sequence[Directive]) -> str:
    """The name of the template's directive that does not fit the payload's nodes or tasks, or ""."""

    def number(directives: Sequence[Directive], name: str) -> int:
        found = re.match(r"\d+", value_of(directives, name))
        return int(found[0]) if found else 0

    names = {each.name for each in payload}
    if "ntasks" in names:
        nodes = number([*template, *payload], "nodes")
        tasks, tasks_per_node = number(payload, "ntasks"), number(template, "ntasks-per-node")
        # sbatch cuts the tasks down to what the nodes take. With fewer tasks than one node takes, the job never starts.
        return "ntasks-per-node" if (nodes and nodes * tasks_per_node < tasks) or tasks < tasks_per_node else ""
    has_own_nodes = not names.isdisjoint(("nodelist", "nodefile")) and number(template, "ntasks") == 1
    is_too_few = number(template, "ntasks") < number(payload, "nodes")
    return "ntasks" if has_own_nodes or is_too_few or not names.isdisjoint(_TASKS_PER) else ""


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
