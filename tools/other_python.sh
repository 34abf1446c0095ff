#!/bin/sh
# Makes the virtual environment .venv/NAME for another version of Python: tools/other_python.sh python3.15
#
# An interpreter that is not installed is taken from conda-forge. If that fails, too, there is no such folder afterwards.
# The environment has only the extra `test`, because the newest versions lack wheels of some packages.
set -u
cd "$(dirname "$0")/.."
name=$(basename "$1")
folder=$PWD/.venv/$name
if test -x "$folder/bin/pytest"; then exit; fi

rm -rf "$folder" "$folder-conda"
python=$1
if ! "$python" -V >/dev/null 2>&1; then
    python=$folder-conda/bin/python
    timeout 120 micromamba create --yes --quiet --prefix "$folder-conda" --channel conda-forge "python=${name#python}" >/dev/null 2>&1
fi
"$python" -m venv "$folder" 2>/dev/null &&
    "$folder/bin/pip" install -qq --disable-pip-version-check --no-compile --constraint constraints.txt -e '.[test]' ||
    rm -rf "$folder"
