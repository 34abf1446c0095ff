#!/bin/sh
# Prints the interpreter for the virtual environment, unless `make PYTHON=...` names one.
#
# That is python3. But pyenv builds it without optimizations by default, and then the tests take a third longer. In that
# case it is the system's interpreter, if that has the same version, is optimized, and can build and install packages.

version() {
    "$1" -c 'import sys; print(sys.version_info[:2])'
}

is_optimized() {
    "$1" -c 'import sys, sysconfig; sys.exit(bool(sysconfig.get_config_var("PGO_PROF_USE_FLAG")))'
}

is_complete() {
    "$1" -c 'import ensurepip, sysconfig; open(sysconfig.get_path("include") + "/Python.h")'
}

system=/usr/bin/python3
if { ! is_optimized python3 && test "$(version python3)" = "$(version $system)" &&
    is_optimized $system && is_complete $system; } 2>/dev/null; then
    echo $system
else
    echo python3
fi
