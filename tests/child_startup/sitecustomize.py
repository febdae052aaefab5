"""Python runs this at the start of each process that a test starts. Most of their time goes to imports."""

import gc

gc.set_threshold(50_000, 20, 50)  # as in conftest.py
