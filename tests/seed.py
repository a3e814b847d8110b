"""The seed of all random tests. It is fixed, so that CI fails only because of the change under test."""

import os

IS_FIXED = not os.environ.get("MESHNET_TEST_SEED")
SEED = 1 if IS_FIXED else int(os.environ["MESHNET_TEST_SEED"])
