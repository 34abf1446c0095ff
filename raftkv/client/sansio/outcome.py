"""Makes an error report the outcome of a whole call, and not only that of its last request.

A call that has made a change never fails with a false `may_have_happened`, or with the words "nothing was changed".
A change is what the caller has asked for. A reserved number, an empty lease and the upkeep of a queue are none, and
neither is a key that is withdrawn or expires by itself, such as that of a waiter.

Use this where a public call begins. Code below that decides by `may_have_happened` whether to repeat one request.
"""

from typing import Final, Self

from raftkv.errors import NotAcquired, RaftKVError

REQUEST_MAY_HAVE_HAPPENED: Final = "request_may_have_happened"
"""The key in `details` of a call that is partly done. Its value is the `may_have_happened` of the failed request."""
REPEAT: Final = "repeat the call to finish it"


class CallOutcome:
    """A `with` block around a call of several requests. An error that leaves it says what the call has changed.

    `advice` says how to finish the call.
    """

    def __init__(self, advice: str = REPEAT) -> None:
        self._advice = advice
        self._done = ""

    def on_changed(self, done: str) -> None:
        """Record a change at once after its write. `done` describes all changes so far, as "3 keys were deleted"."""
        self._done = done

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        # NotAcquired is the result of a wait that has run out, and not the failure of a request.
        if self._done and isinstance(error, RaftKVError) and not isinstance(error, NotAcquired):
            mark_partial(error, self._done, self._advice)


def mark_partial(error: RaftKVError, done: str, advice: str) -> None:
    """Turn the error of a request into that of a call which has `done` something. Its class and code stay."""
    # If calls are nested, the innermost one has seen the request's own outcome.
    error.details = {REQUEST_MAY_HAVE_HAPPENED: error.may_have_happened, **error.details}
    mark_uncertain(error)
    # The request's message stays in front, because programs for PyTorch's stores look at how it begins.
    error.args = (f"{error.message.removesuffix('.')}; {done}; {advice}",)


def mark_uncertain(error: RaftKVError) -> None:
    """Set `may_have_happened` because of an earlier request or attempt, and correct the texts that deny it."""
    error.may_have_happened = True
    error.args = (about_one_request(error.message),)
    if isinstance(by_endpoint := error.details.get("endpoints"), dict):
        corrected = {address: about_one_request(str(text)) for address, text in by_endpoint.items()}
        error.details = {**error.details, "endpoints": corrected}


def is_partial(error: RaftKVError) -> bool:
    """Whether the call has made changes before it failed."""
    return REQUEST_MAY_HAVE_HAPPENED in error.details


def request_may_have_happened(error: RaftKVError) -> bool:
    """Whether the request that has failed may have been applied, whatever the call has changed before it."""
    return bool(error.details.get(REQUEST_MAY_HAVE_HAPPENED, error.may_have_happened))


def about_one_request(text: str) -> str:
    """The message of a request, without a claim about the call that it is a part of."""
    # Members of all releases send these words too, so they cannot be left out where the message is made.
    return text.replace("nothing was changed", "this request was not applied")
