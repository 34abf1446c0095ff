"""Makes kombu know the scheme raftkv:// without an import in the user's program.

kombu has no entry points for transports. It loads those of serializers when it is imported, so this module is one: it
adds the transport to kombu's table, and registers a serializer without functions. Every program with kombu imports it,
so it imports nothing else.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES.setdefault("raftkv", "raftkv.integrations.celery.transport:Transport")

serializer = (None, None, "application/x-raftkv")
