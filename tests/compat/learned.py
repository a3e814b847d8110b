"""Record the policy that `meshnet run` learns and the events that it logs, for a fixed set of requests."""

import json

from tests.compat.bench import CLIENT

URLS = f"http://{CLIENT}:81/ http://shop.test/ http://[2001:db8::1]:8080/"


def learn(bench):
    """Make requests that a sandbox refuses, and return all records of the log."""
    options = "--allow other.test --learn learned --log events"
    bench.run(f"meshnet run {options} -- curl -sg --noproxy * -m 20 {URLS}", inside=bench.pod)
    return [json.loads(line) for line in (bench.folder / "events").read_text().splitlines()]


def record_learned(bench):
    learn(bench)
    return {name: (bench.folder / name).read_text() for name in ("learned", "events")}
