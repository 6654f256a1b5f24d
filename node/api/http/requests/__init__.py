"""What a handler gets from a request: its context, options, body and permissions; and its errors."""
