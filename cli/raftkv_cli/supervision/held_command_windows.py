"""The Windows variant of held_command.py's waiting. Windows has neither process groups nor SIGTERM.

Ctrl-C reaches the command directly, because it shares the console. If this process is killed, the command keeps
running.
"""

import signal
import subprocess
import threading

from raftkv.client.process.clock import lease_clock
from raftkv_cli import exit_codes
from raftkv_cli.supervision.time_limit import TimeLimit

CHECK_SECONDS = 0.1
ENDED_BY_CTRL_C = 0xC000013A  # STATUS_CONTROL_C_EXIT


def wait_while_held(
    child: "subprocess.Popen[bytes]", lost: threading.Event, limit: TimeLimit | None, received: list[int]
) -> int:
    """Waits for the command, and returns its exit code.

    If `lost` is set or the time limit runs out, the command is killed, and the result is FAILED.
    """
    before = signal.signal(signal.SIGINT, lambda number, _: received.append(number))
    notice_at = float("inf") if limit is None or limit.notice_at is None else limit.notice_at
    ends_at = float("inf")
    try:
        while True:
            try:
                code = child.wait(CHECK_SECONDS)
                break
            except subprocess.TimeoutExpired:
                pass
            if limit is not None and ends_at == float("inf") and (limit.notice.is_set() or lease_clock() >= notice_at):
                ends_at = lease_clock() + limit.seconds_left()
            if limit is not None and lease_clock() >= ends_at:
                limit.was_exceeded = True
            if lost.is_set() or lease_clock() >= ends_at:
                end(child)
                return exit_codes.FAILED
    finally:
        signal.signal(signal.SIGINT, before)
    if lost.is_set():
        return exit_codes.FAILED
    return exit_codes.INTERRUPTED if code == ENDED_BY_CTRL_C else code


def end(child: "subprocess.Popen[bytes]") -> None:
    """Kills the command and its descendants."""
    try:
        subprocess.run(["taskkill", "/F", "/T", "/PID", str(child.pid)], capture_output=True, check=False)
    except FileNotFoundError:
        pass  # without taskkill, only the command itself can be killed
    child.terminate()
    child.wait()
