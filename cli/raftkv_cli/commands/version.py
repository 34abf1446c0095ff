"""`raftkv version` (and `raftkv --version`)."""

import sys

from raftkv import __version__
from raftkv_cli.call import Call, one_row
from raftkv_cli.spec import Verb


def run(call: Call) -> None:
    versions = {"raftkv": __version__, "python": ".".join(map(str, sys.version_info[:3]))}
    call.show(versions, f"raftkv {__version__}", table=one_row(versions))


VERB = Verb(
    run=run,
    uses_cluster=False,
    examples=(("raftkv version -o json", "for scripts"),),
)
