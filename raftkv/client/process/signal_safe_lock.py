"""A lock for `with` that stays free when a signal handler raises an exception: at Ctrl-C, an alarm or a time limit.

Python 3.14 runs signal handlers between `__enter__` of a C type and the block of its `with`. An exception there skips
`__exit__`, and the lock would stay taken (python/cpython#148874). It runs none between a return from `__enter__` in
Python and the block. Earlier versions need none of this.
"""

import sys
from _thread import RLock

if sys.version_info >= (3, 14):

    class SignalSafeLock(RLock):
        """Reentrant, as a signal handler may make calls of its own.

        `__exit__` has to be that of C, which no handler can interrupt.
        """

        def __enter__(self) -> bool:
            count = self._recursion_count()
            try:
                return self.acquire()  # a handler may run after this call, but not after the return
            except BaseException:
                if self._recursion_count() > count:
                    self.release()
                raise
else:
    SignalSafeLock = RLock
