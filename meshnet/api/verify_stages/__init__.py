"""The stages of ``verify``, which ``api/verifier.py`` lists. Each takes a ``Target``, and returns what it found."""
