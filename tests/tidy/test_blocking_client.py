"""The blocking classes are those that the asyncio source gives."""

import shutil
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow


def test_the_generated_client_is_current(project):
    command = [sys.executable, "tools/generate_blocking.py", "--check"]
    result = subprocess.run(command, cwd=project, capture_output=True, text=True, timeout=60)
    assert result.returncode == 0, result.stderr


def test_the_folder_has_the_twins_and_nothing_else_wherever_their_sources_are(project, tmp_path):
    def generate(*options):
        command = [sys.executable, "tools/generate_blocking.py", *options]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)

    shutil.copytree(project / "tools", tmp_path / "tools")
    folder = tmp_path / "raftkv/api/blocking"
    folder.mkdir(parents=True)
    (tmp_path / "raftkv/adapter.py").write_text("\nclass SyncAdapter(): ...\n")
    (tmp_path / "raftkv/prose.py").write_text('"""`blocking/prose.py` is generated from this file."""\n')
    marker = "# generate-blocking: rewrite blocking/twin.py\n"
    source = marker + '"""A header."""\n\n\nasync def one():\n    return await two()\n'
    (tmp_path / "raftkv/anywhere.py").write_text(source)
    assert "twin.py is not current" in generate("--check").stderr
    assert generate().returncode == 0
    assert (folder / "twin.py").read_text().endswith("\ndef one():\n    return two()\n")
    assert sorted(path.name for path in folder.iterdir()) == ["__init__.py", "twin.py"]
    (folder / "written.py").write_text("")
    refused = generate("--check")
    assert refused.returncode == 1
    assert refused.stderr == "raftkv/api/blocking/written.py is the twin of no module: move or delete it\n"
    for wrong in (source.replace("rewrite", "copy"), "\n" + source):
        (tmp_path / "raftkv/anywhere.py").write_text(wrong)
        assert generate().stderr.startswith("raftkv.anywhere: the first line must be")
