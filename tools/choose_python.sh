#!/bin/sh
# Prints the interpreter for the virtual environment, unless `make PYTHON=...` names one.
#
# That is the version in .python-version, for which every library of the tests has a build. Without it, it is python3.

wanted=python$(cat "$(dirname "$0")/../.python-version")
if "$wanted" -V >/dev/null 2>&1; then
    echo "$wanted"
else
    echo python3
fi
