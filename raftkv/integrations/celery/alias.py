"""Makes kombu know the scheme raftkv:// without an import in the user's program.

kombu has no entry points for transports, but it loads the entry points of serializers when it is imported. So this
module poses as a serializer without functions, and adds the transport to kombu's table. Every program that uses kombu
imports this module, so it must import nothing else.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES.setdefault("raftkv", "raftkv.integrations.celery.transport:Transport")

serializer = (None, None, "application/x-raftkv")
