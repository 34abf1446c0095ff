"""The checksums of zlib, computed by zlib-ng with the processor's vector instructions: four times as fast."""

__all__ = ["adler32", "crc32"]

try:
    from zlib_ng.zlib_ng import adler32, crc32
except ImportError:
    # zlib-ng is missing if raftkv was upgraded without its `server` extra. zlib gives the same results.
    from zlib import adler32, crc32
