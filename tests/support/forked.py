"""Runs code in a forked child and hands its result to the test."""

import os
import pickle
import signal

CHILD_S_MAX = 60


def fork(make_copy=os.fork):
    """As os.fork, or as another function like it. The child ends by itself if it hangs."""
    child = make_copy()
    if child == 0:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(CHILD_S_MAX)
    return child


def start(work, make_copy=os.fork):
    """Call `work` in a forked child.

    Returns a function that waits for its result; what `work` raises fails the test.
    """
    reader, writer = os.pipe()
    child = fork(make_copy)
    if child == 0:
        try:
            outcome = (True, work())
        except BaseException as error:
            outcome = (False, f"{type(error).__name__}: {error}")
        try:
            with os.fdopen(writer, "wb") as stream:
                pickle.dump(outcome, stream)
        finally:
            os._exit(0)
    os.close(writer)

    def result():
        with os.fdopen(reader, "rb") as stream:
            written = stream.read()
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        assert written, f"the child hung or crashed, and ended with {code}"
        succeeded, value = pickle.loads(written)
        assert succeeded, f"in the child: {value}"
        return value

    return result


def in_child(work, make_copy=os.fork):
    """What `work` returns in a forked child."""
    return start(work, make_copy)()
