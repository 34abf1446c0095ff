"""The client for keys, leases, transactions and watches, and the small recipes. Start with verbs/writes.py.

The verbs (verbs/) stand on an engine (engine.py), which carries requests to a cluster. The engines in aio/ and threads/
speak the native protocol, and those in etcd/ speak to etcd. raftkv/api/ joins the verbs with all recipes in the classes
`Client` and `AsyncClient`.
"""

from raftkv.common.guesses import advise_on_call

advise_on_call(__name__)  # The programs of python-etcd3 begin with `etcd3.client()`.
