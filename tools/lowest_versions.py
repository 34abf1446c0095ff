"""Prints the lowest versions that pyproject.toml allows for users, as requirements for pip: `make test-lowest` runs
with them.
"""

import re
import tomllib
from pathlib import Path

EXTRAS = ("server", "etcd", "table")
REQUIREMENT = re.compile(r"([A-Za-z0-9._-]+)>=([0-9.]+)")

project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]
wanted = [*project["dependencies"], *(one for extra in EXTRAS for one in project["optional-dependencies"][extra])]
found = dict.fromkeys(match.groups() for one in wanted if (match := REQUIREMENT.match(one)))
print(*("{}=={}".format(*pair) for pair in found), sep="\n")
