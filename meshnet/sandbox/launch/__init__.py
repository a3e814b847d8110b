"""Create the sandbox, and start and supervise the command in it."""
