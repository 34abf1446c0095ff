"""Tells systemd that this process is ready or stops (sd_notify(3)), for units with Type=notify."""

import logging
import os
import socket

log = logging.getLogger("raftkv")


def notify(state: str) -> None:
    """Send a state such as READY=1 to systemd. Does nothing if NOTIFY_SOCKET is not set."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return
    if address.startswith("@"):
        address = f"\0{address[1:]}"  # an abstract socket
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.connect(address)
            sock.send(state.encode())
    except OSError as error:
        log.warning("cannot notify systemd: %s", error)
