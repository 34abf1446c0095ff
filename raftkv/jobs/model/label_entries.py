"""Label entries, such as `label/run=7`: in `needs` and `follows`, one of them stands for all jobs with these labels.

An entry cannot be a job id. storage/label_waits.py has the keys by which a job waits for it.
"""

from typing import Final, Mapping
from urllib.parse import quote, unquote

from raftkv.jobs.model.job import as_labels

LABEL: Final = "label/"


def entry_for(labels: Mapping[str, object] | None) -> list[str]:
    """The label entry for `needs` or `follows` that stands for the jobs with these labels, as a list.

    The list is empty if there are no labels.
    """
    pairs = sorted(as_labels(labels).items())
    text = ",".join("=".join(quote(part, errors="surrogatepass") for part in pair) for pair in pairs)
    return [LABEL + text] if pairs else []


def is_label_entry(entry: str) -> bool:
    return entry.startswith(LABEL)


def labels_of(entry: str) -> dict[str, str]:
    pairs = (pair.partition("=") for pair in entry.removeprefix(LABEL).split(","))
    return {unquote(name, errors="surrogatepass"): unquote(text, errors="surrogatepass") for name, _, text in pairs}
