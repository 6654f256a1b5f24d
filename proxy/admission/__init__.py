"""Admission of connections from the mesh. A connection stays open only while intentions allow it.

call        one inbound connection, with its connection to the app (:mod:`proxy.admission.call`)
caller      the service and the instance that the peer's certificate names
service     the inbound side of one service: its authorizer, filters and counters (:mod:`proxy.admission.service`)
authorizer  applies the service's intentions to a connection or a request (:mod:`proxy.admission.authorizer`)
audit mode  a denial is only recorded, so that an operator can try an intention

For example, ``web`` calls ``db``. The mesh listener of ``db`` has verified the certificate of ``web``.
:mod:`proxy.admission.calls` asks the authorizer, connects to the app, and keeps the call in a table. If an intention
later denies ``web``, every call in that table is authorized again, and this one is closed.

The rules themselves are pure, and are in :mod:`proxy.authz`.
"""
