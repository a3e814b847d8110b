"""Read rules as people copy them from terminals, logs, scripts and web pages."""
