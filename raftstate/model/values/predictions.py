"""The response header of ``/v1/mesh/simulate``, which agents and commands share."""

CALLS_SINCE_HEADER = "X-Lictor-Calls-Since"
"""When the calls begin on which a prediction is based, if earlier ones are lost."""
ALL_CALLS = "all"
"""Its value if no call is lost."""
