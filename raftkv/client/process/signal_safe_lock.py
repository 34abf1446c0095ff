"""A lock that `with` does not leave held when a signal handler raises an exception (Ctrl-C, an alarm, a time limit).

Python 3.14 runs signal handlers between the `__enter__` of a C type and the body of the `with`. An exception there
skips `__exit__`, so the lock would stay held (python/cpython#148874). No handler runs between the return from an
`__enter__` written in Python and the body. Python 3.13 does not have the problem.
"""

import sys
from _thread import RLock  # `threading.RLock` is a function, which cannot be a base class.
from collections.abc import Callable

if sys.version_info >= (3, 14):

    class SignalSafeLock(RLock):  # type: ignore[misc]  # Its stub is final, but the class itself is not.
        """A reentrant lock, because a signal handler may make calls of its own.

        `__exit__` must remain the C implementation, which no handler can interrupt.
        """

        _recursion_count: Callable[[], int]

        def __enter__(self) -> bool:  # type: ignore[override]  # In the stub, it takes the arguments of `acquire`.
            count = self._recursion_count()
            try:
                return self.acquire()  # a handler may run after this call, but not after the return
            except BaseException:
                if self._recursion_count() > count:
                    self.release()
                raise
else:
    SignalSafeLock = RLock
