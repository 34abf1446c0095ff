"""The tests, and programs such as `python -m tests.sim`. They use the fault harness, which is never installed."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "jepsen-like"))
