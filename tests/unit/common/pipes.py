"""Fills a pipe, and reads from it."""

import os
from contextlib import suppress


def fill(writer):
    os.set_blocking(writer, False)
    for size in (4096, 1):
        with suppress(BlockingIOError):
            while True:
                os.write(writer, b"\0" * size)
    os.set_blocking(writer, True)


def read_until(reader, text):
    found = ""
    while text not in found:
        found += os.read(reader, 1 << 20).decode().replace("\0", "")
    return found
