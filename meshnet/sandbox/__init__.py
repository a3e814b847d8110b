"""``meshnet run``: run a command in a network namespace (the sandbox) whose only exit is a proxy."""
