"""tools/check_compiler.py stops an installation only if a compiler is both missing and needed."""

import runpy
import subprocess

import pytest


@pytest.mark.parametrize(
    ("failing", "is_stopped"),
    [({"some-cc", "lmdb"}, True), ({"some-cc"}, False), ({"lmdb"}, False), ({"some-cc", "pip"}, False)],
    ids=["neither compiler nor wheel", "only wheels", "only a compiler", "no index"],
)
def test_a_missing_compiler_is_named_where_it_is_needed(project, monkeypatch, tmp_path, failing, is_stopped):
    def run(words, **_):
        return subprocess.CompletedProcess(words, len(failing.intersection(words)))

    main = runpy.run_path(str(project / "tools" / "check_compiler.py"))["main"]
    (tmp_path / "Python.h").touch()
    monkeypatch.setattr("sysconfig.get_path", lambda _: str(tmp_path))
    monkeypatch.setenv("CC", "some-cc -pthread")
    monkeypatch.setattr(subprocess, "run", run)
    if is_stopped:
        with pytest.raises(SystemExit, match=r"^lmdb must be compiled .* `some-cc` is missing"):
            main()
    else:
        assert main() is None
