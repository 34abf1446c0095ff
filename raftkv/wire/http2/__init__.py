"""The server side of HTTP/2 (RFC 9113) and gRPC, sans-IO: it takes bytes, calls a listener, and returns bytes.

gRPC clients use a small, predictable part of HTTP/2: repeated header blocks, one message in one DATA frame, and
responses with constant headers. These cases have fast paths; docs/contributing/decisions/0006-own-http2-framing.md
compares them with the `h2` library. Everything else is supported within limits. The HPACK tables and the Huffman code
come from `hpack` (the extra `raftkv[server]`).
"""
