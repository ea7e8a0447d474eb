"""Shows a launch's record while it runs: on the dashboard, in metrics, and through a webhook.

``account`` and ``alerts`` render the record, and ``publisher`` hands these to ``dashboard``, the webhook's
``outbox`` and the ``lighthouse_link``. ``dashboard_starter`` decides when to open the dashboard's port, and
``settings`` holds the options.
"""
