"""The GPUs of a worker: which ones it has, what a job calls them, and which ones are lost while it runs.

A worker chooses its devices once, at its start, and knows them by their UUIDs from then on. A number always means the
index that nvidia-smi shows. Devices that are declared on a machine without a working nvidia-smi are not checked.
"""

import asyncio
import re
from contextlib import suppress
from itertools import takewhile
from typing import Callable, Final, Iterable, Mapping, NamedTuple, Sequence

from raftkv_cli.exit_codes import Failed, UsageError

CUDA_VARIABLE: Final = "CUDA_VISIBLE_DEVICES"
HIP_VARIABLE: Final = "HIP_VISIBLE_DEVICES"
"""On AMD GPUs this variable overrides CUDA_VARIABLE, unless it is empty."""
QUERY: Final = ("nvidia-smi", "--query-gpu=index,uuid,mig.mode.current,pstate,name", "--format=csv,noheader")
NVIDIA_SMI_SECONDS: Final = 60.0
CHECK_SECONDS: Final = 60.0
"""The pause between two checks of the devices while no job fails."""
NO_DEVICES: Final = 6
"""The exit code of nvidia-smi on a machine without a GPU."""
COMPLAINT_LETTERS_MAX: Final = 300

_ROW: Final = re.compile(r"(\d+), ([^,]+), ([^,]+), [^,]+, (.+)")
_FAULT: Final = re.compile(r"\[(GPU [^]]+)\]")
"""What nvidia-smi prints in place of a value of a GPU that is lost or needs a reset."""


class Card(NamedTuple):
    """A GPU that nvidia-smi lists."""

    number: int
    uuid: str
    product: str
    is_split: bool
    """Whether MIG is enabled. CUDA then uses one instance at most, and never the whole GPU."""
    fault: str


class Listing(NamedTuple):
    """One answer of nvidia-smi."""

    cards: Sequence[Card] = ()
    complaints: Sequence[str] = ()
    """The lines that describe no GPU. nvidia-smi may print them, leave out a GPU, and still exit with 0."""

    @property
    def complaint(self) -> str:
        return f"nvidia-smi: {' '.join(self.complaints)[:COMPLAINT_LETTERS_MAX]}" if self.complaints else ""

    @property
    def has_failed(self) -> bool:
        """Whether nvidia-smi has only complained, so that it is unknown which GPUs there are."""
        return bool(self.complaints) and not self.cards

    @property
    def is_complete(self) -> bool:
        """Whether nothing suggests that a GPU is missing."""
        has_gap = [card.number for card in self.cards] != list(range(len(self.cards)))
        return not has_gap and all(line.startswith("WARNING") for line in self.complaints)

    @property
    def has_plain_numbers(self) -> bool:
        """Whether CUDA numbers the GPUs as nvidia-smi does. CUDA does not count those that it cannot use."""
        return self.is_complete and not any(card.fault or card.is_split for card in self.cards)

    def cards_of(self, device: str) -> list[Card]:
        """The GPUs that a number or the start of a UUID may mean. A MIG instance may be on any GPU that is split."""
        if device.startswith("MIG-"):
            return [card for card in self.cards if card.is_split]
        if device.isdigit():
            return [card for card in self.cards if card.number == int(device)]
        return [card for card in self.cards if card.uuid.startswith(device)]

    def why_unusable(self, device: str) -> str:
        cards, is_instance = self.cards_of(device), device.startswith("MIG-")
        if not cards:
            return "nvidia-smi does not list it"
        if len(cards) > 1 and not is_instance:
            return "several UUIDs begin like this"
        if cards[0].is_split and not is_instance:
            return f"it is split by MIG, so name its instances from `nvidia-smi -L` in {CUDA_VARIABLE}"
        return next((card.fault for card in cards if card.fault), "")


class Candidates(NamedTuple):
    """The devices among which a worker chooses."""

    source: str
    """The variable or the program that names them."""
    names: Sequence[str]
    unusable: Mapping[str, str]
    """The reason for each device that cannot be used, by name."""


def _candidates(wanted: int | None, environment: Mapping[str, str], listing: Listing | None) -> Candidates:
    """Takes the names from a variable, or else from nvidia-smi, or else from `wanted`. Raises UsageError and Failed."""
    if listing is not None and listing.has_failed and wanted is None:
        # A GPU machine with a broken driver must not pass for one without GPUs.
        raise Failed(f"{listing.complaint}: repair it, or say how many GPUs there are, as --resources gpu=0")
    source, names = visible_devices(environment)
    if listing is None or listing.has_failed:  # the declared devices cannot be checked
        if names is None:
            names = [str(number) for number in range(wanted or 0)]
        return Candidates(source, names, unusable={})
    if names is None:
        # A gap in the numbers stays among the names, so that the missing GPU is reported.
        count = max((card.number + 1 for card in listing.cards), default=0)
        names = [str(number) for number in range(count)]
    return Candidates(source, names, unusable={name: why for name in names if (why := listing.why_unusable(name))})


class Gpus:
    """The devices of one worker. `wanted` is their number from --resources, or None. Raises UsageError and Failed.

    `listing` is the answer of `list_gpus` at the worker's start.
    """

    def __init__(self, wanted: int | None, environment: Mapping[str, str], listing: Listing | None) -> None:
        self._environment = environment
        self._first = self._latest = listing or Listing()
        source, names, unusable = _candidates(wanted, environment, listing)
        self._left_out = _described(unusable, "is not offered")
        self.problem = self._problem_with({})
        """What is wrong with the GPUs, or ""."""
        # A GPU can be named twice, by its number and by its UUID.
        usable = {self._uuid_of(name) or name: name for name in reversed(names) if name not in unusable}
        self.devices = [name for name in names if name in usable.values()][:wanted]
        if wanted is not None and wanted > len(self.devices):
            why = f" ({self.problem})" if self.problem else ""
            raise UsageError(f"--resources gpu={wanted}, but {source} shows only {len(self.devices)} usable GPUs{why}")
        self.uuids = {uuid: name for name in self.devices if (uuid := self._uuid_of(name))}
        """The names of the devices that nvidia-smi knows, by their UUIDs."""
        models = {model_of(card.product) for name in self.devices for card in self._first.cards_of(name)}
        self.model = models.pop() if len(models) == 1 else ""
        """The model of the devices, or "" unless all have the same."""
        self.lost: dict[str, str] = {}
        """Why each device was unusable at the last check."""
        self._checking = asyncio.Lock()
        self._checks_begun = 0

    def _uuid_of(self, device: str) -> str:
        cards = self._first.cards_of(device)
        return "" if not cards else device if device.startswith("MIG-") else cards[0].uuid

    def _problem_with(self, lost: Mapping[str, str]) -> str:
        return "; ".join(filter(None, [*self._left_out, *_described(lost, "is lost"), self._latest.complaint]))

    def names_for_job(self, devices: Sequence[str]) -> list[str]:
        """The names under which CUDA finds these devices now. Numbers stay, unless CUDA may count differently."""
        is_unchanged = [card.uuid for card in self._latest.cards] == [card.uuid for card in self._first.cards]
        if is_unchanged and self._latest.has_plain_numbers:
            return list(devices)
        return [self._uuid_of(name) or name for name in devices]

    async def check(self, on_change: Callable[[], None]) -> None:
        """Asks nvidia-smi again, and calls `on_change` if `lost` or `problem` has changed."""
        if not self.uuids:
            return
        begun = self._checks_begun
        async with self._checking:
            if self._checks_begun > begun:  # a check that began after this call has finished
                return
            self._checks_begun += 1
            self._latest = await list_gpus(self._environment) or Listing(complaints=["it is no longer installed"])
            self.lost = {name: why for uuid, name in self.uuids.items() if (why := self._latest.why_unusable(uuid))}
            if (problem := self._problem_with(self.lost)) != self.problem:
                self.problem = problem
                on_change()

    async def keep_checking(self, on_change: Callable[[], None]) -> None:
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            await self.check(on_change)


def _described(reasons: Mapping[str, str], state: str) -> list[str]:
    """One text for each reason, which names its devices."""
    return [
        f"GPU {','.join(name for name in reasons if reasons[name] == why)} {state}: {why}"
        for why in dict.fromkeys(reasons.values())
    ]


def find_gpus(wanted: object, environment: Mapping[str, str]) -> Gpus:
    """`wanted` is the value of gpu in --resources, or None. Raises UsageError and Failed."""
    if wanted is not None and not (isinstance(wanted, int) and wanted >= 0):
        raise UsageError(f"--resources gpu={wanted}: a worker has a whole number of GPUs")
    has_none = wanted == 0 or visible_devices(environment)[1] == []
    return Gpus(wanted, environment, None if has_none else asyncio.run(list_gpus(environment)))


def visible_devices(environment: Mapping[str, str]) -> tuple[str, list[str] | None]:
    """Returns what decides the worker's devices, and their names if that is a variable. Raises UsageError."""
    cuda, hip = environment.get(CUDA_VARIABLE), environment.get(HIP_VARIABLE)
    if hip and cuda is not None and _names_in(hip) != _names_in(cuda):
        raise UsageError(f"{HIP_VARIABLE}={hip} and {CUDA_VARIABLE}={cuda} name different GPUs: unset one of them")
    if hip:
        return HIP_VARIABLE, _names_in(hip)
    return ("nvidia-smi", None) if cuda is None else (CUDA_VARIABLE, _names_in(cuda))


def _names_in(variable: str) -> list[str]:
    # CUDA ignores an invalid entry such as -1, and all that follow it.
    names = takewhile(re.compile(r"[0-9]+|(GPU|MIG)-.+").fullmatch, map(str.strip, variable.split(",")))
    return list(dict.fromkeys(names))


async def list_gpus(environment: Mapping[str, str]) -> Listing | None:
    """Runs nvidia-smi. Returns None if it is not installed."""
    try:
        text, code = await ask_nvidia_smi(QUERY, environment)
    except FileNotFoundError:
        return None
    except NoAnswer as error:
        return Listing(complaints=[str(error)])
    return _parsed(text.splitlines(), code)


class NoAnswer(Exception):
    """nvidia-smi is installed, but it cannot be started, or it hangs."""


async def ask_nvidia_smi(query: Sequence[str], environment: Mapping[str, str]) -> tuple[str, int]:
    """Returns the output and the exit code of a query. Raises FileNotFoundError and NoAnswer."""
    try:
        process = await asyncio.create_subprocess_exec(
            *query,
            env=environment,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            start_new_session=True,  # otherwise Ctrl-C would kill it, and the GPUs would count as lost
        )
    except FileNotFoundError:
        raise
    except OSError as error:
        raise NoAnswer(f"it cannot be started: {error.strerror}") from None
    try:
        output = await asyncio.wait_for(process.communicate(), NVIDIA_SMI_SECONDS)
    except TimeoutError:
        raise NoAnswer(f"it has not answered within {NVIDIA_SMI_SECONDS:g} seconds") from None
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError, TimeoutError):  # a process that hangs in the driver survives SIGKILL
                process.kill()
                await asyncio.wait_for(process.wait(), 1.0)
    return b"\n".join(output).decode(errors="replace"), process.returncode or 0


def _parsed(lines: Iterable[str], code: int) -> Listing:
    cards, complaints = [], []
    for line in filter(None, map(str.strip, lines)):
        if row := _ROW.fullmatch(line):
            fault = found[1] if (found := _FAULT.search(line)) else "its UUID is unknown" * row[2].startswith("[")
            cards.append(Card(int(row[1]), row[2], row[4], row[3] == "Enabled", fault))
        elif not (code == NO_DEVICES and line.startswith("No devices")):
            complaints.append(line)
    if code not in (0, NO_DEVICES) and not complaints:
        complaints.append(f"it has ended with {code}")
    return Listing(cards, complaints)


def model_of(product: str) -> str:
    """`a100` for `NVIDIA A100-SXM4-80GB`: the first word with a digit."""
    found = re.search(r"[a-z]*\d[a-z\d]*", product.lower())
    return found[0] if found else ""
