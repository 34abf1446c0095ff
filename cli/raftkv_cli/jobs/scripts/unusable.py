"""The refusal of a template or a payload."""


class Unusable(Exception):
    """A template or a job can never be launched."""


def check_script(payload: str) -> None:
    """Raise Unusable for a payload that a shell would misread."""
    if payload.startswith("\ufeff") or payload.partition("\n")[0].endswith("\r"):
        raise Unusable("its payload has a byte-order mark or the line ends of Windows: convert it, as with dos2unix")
