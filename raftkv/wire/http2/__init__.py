"""The server side of HTTP/2 (RFC 9113) and of gRPC on it, without I/O: bytes in, calls of a listener, bytes out.

gRPC clients use a small part of HTTP/2 in always the same way: requests with equal header blocks, one message in one
DATA frame, responses with constant headers. These cases are fast; docs/contributing/decisions/0006-own-http2-framing.md
compares them with the `h2` library. Everything else is supported, and limited. Needs `hpack` (the extra
`raftkv[server]`) for its tables and its Huffman code.
"""
