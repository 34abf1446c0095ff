"""Prints the lowest versions that pyproject.toml allows for users, as requirements for pip: `make test-lowest` runs
with them. torch and the orchestrators are left out: their bounds are the releases that their own tests have passed.
"""

import re
import tomllib
from pathlib import Path

APART = ("test", "dev", "torch", "airflow", "prefect", "dagster")
REQUIREMENT = re.compile(r"([A-Za-z0-9._-]+)>=([0-9.]+)")

project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]
extras = project["optional-dependencies"]
wanted = [*project["dependencies"], *(one for name in extras if name not in APART for one in extras[name])]
found = dict.fromkeys(match.groups() for one in wanted if (match := REQUIREMENT.match(one)))
print(*("{}=={}".format(*pair) for pair in found), sep="\n")
