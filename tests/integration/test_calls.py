"""How many functions and files a request runs through on the leader: a reader has to go through them, and so has a
processor.
"""

import importlib.util
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.integration, pytest.mark.plain_build]

BENCH = Path(__file__).resolve().parents[2] / "bench"
CALLS_MAX = {"put": 180, "get": 110}
FILES_MAX = {"put": 28, "get": 22}
MEASUREMENTS_MAX = 4  # a busy machine can add calls to a request, and removes none


def test_a_request_crosses_few_functions_and_files(monkeypatch):
    monkeypatch.syspath_prepend(str(BENCH))
    spec = importlib.util.spec_from_file_location("calls", BENCH / "calls.py")
    calls = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "calls", calls)
    spec.loader.exec_module(calls)
    for _ in range(MEASUREMENTS_MAX):
        found = calls.measure()
        if all(found[name][0] <= CALLS_MAX[name] and found[name][1] <= FILES_MAX[name] for name in found):
            break
    for request, (count, files, window) in found.items():
        assert count <= CALLS_MAX[request], f"{request}: {count} calls: {window.calls.most_common(20)}"
        assert files <= FILES_MAX[request], f"{request}: {files} files: {sorted(window.files)}"
