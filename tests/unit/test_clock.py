import time
from concurrent.futures import ThreadPoolExecutor

from tests.clock import patch_time


def test_other_threads_keep_the_real_clock(monkeypatch):
    pauses = []
    patch_time(monkeypatch, "sleep", pauses.append)
    time.sleep(60)
    with ThreadPoolExecutor() as pool:
        pool.submit(time.sleep, 0).result()
    assert pauses == [60]
