"""The bytes with which a client opens a connection."""

import msgpack

from raftkv.wire.protocol import HELLO, PREFACE, hello_options

GREETING = PREFACE + msgpack.packb([1, 0, [HELLO, hello_options(cluster_name=None, session=None, client="idle")]])
