"""The asyncio client (client.py) and the blocking client (threads_client.py).

Both offer the verbs (verbs/) and the recipes on top of an engine (engine.py), which carries requests to a cluster.
The engines in aio/ and threads/ speak the native protocol, and those in etcd/ speak to etcd. blocking/ is generated
from the asyncio code.
"""
