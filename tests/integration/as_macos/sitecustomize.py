"""Makes each Python process that has this folder in PYTHONPATH run as on macOS (../other_system.py).

PYTHONPATH=$PWD/tests/integration/as_macos .venv/bin/python examples/main_job.py
"""

import runpy
from pathlib import Path

runpy.run_path(str(Path(__file__).parent.with_name("other_system.py")))["become"]("darwin")
