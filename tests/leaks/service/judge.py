"""What events share: the clients, and the checks of recovery, health, the log and memory."""

import asyncio
import json
import re
import statistics
import time

from meshnet.core.model.hostname import join_host_port
from tests.leaks.report import FAULT, LEAK, LOSS
from tests.leaks.service.clients import CONNECTION, clients_of
from tests.leaks.service.commands import LOG, PATHS
from tests.leaks.service.world import NOTHING

POLL_SECONDS, STATUS_PAUSE_SECONDS = 0.1, 3.0
SPOT_CHECKS = 0.2
"""The share of other events after which the status is read too, which is most of the test's CPU time."""

MIN_SAMPLES, MAX_GROWTH, MAX_MORE_FILES = 40, 1.1, 4


class Stuck(Exception):
    """Something didn't recover, so later events would tell nothing. It has a verdict and a text."""


class Judge:
    def __init__(self, site, command, random, patience):
        self.site, self.command, self.random, self.patience = site, command, random, patience
        self.clients = [client for path in PATHS[command.name] for client in clients_of(path, site, random)]
        self.event, self.findings, self.samples, self.slowest_report = "start", [], [], 0.0
        self.checks_health = False

    def report(self, verdict, text):
        self.findings.append(f"{verdict}: {self.event}: {text}")

    def on_paths(self, *names):
        return [client for client in self.clients if client.path.name in names]

    def carried_by(self, *carriers):
        return [client for client in self.clients if client.path.carrier in carriers]

    async def until(self, condition, problem):
        """Wait while the clients go on. ``problem`` returns the verdict and the text for a wait that fails."""
        deadline = time.monotonic() + self.patience
        while not condition():
            if codes := [one.returncode for one in self.command.processes if one.poll() is not None]:
                raise Stuck(FAULT, f"the command ended with {codes[0]}")
            if time.monotonic() > deadline:
                raise Stuck(*problem())
            await asyncio.sleep(POLL_SECONDS)

    async def settle(self, clients):
        """Wait until each client has made a new attempt with the right outcome."""
        now = time.monotonic()

        def problem():
            late = [one for one in clients if one.right_at < now]
            # If a client's last outcome was right, its next attempt is still waiting for an answer.
            outcomes = {one: NOTHING if one.outcome in (None, *one.expected) else one.outcome for one in late}
            verdict = LOSS if set(outcomes.values()) == {NOTHING} else LEAK
            return verdict, "; ".join(f"{one}: still gets {outcome}" for one, outcome in outcomes.items())

        for client in clients:
            client.hurry(now)
        await self.until(lambda: all(one.right_at >= now for one in clients), problem)

    async def await_healthy(self, *, is_starting=False):
        if self.command.name == "run":  # it has no status
            await self.until(lambda: "ready\n" in self.command.output, lambda: (FAULT, "the command doesn't start"))
            return

        def is_healthy(code, status):
            return code == 0 and len(status["health"]) >= len(self.command.processes)

        await self._await_status("health", is_healthy, self.patience * (4 if is_starting else 1))

    async def await_fault(self, kind, is_over=lambda: False):
        """Wait until `status --strict` fails with the fault, and compare the metrics."""

        def names_fault(code, status):
            kinds = {fault["kind"] for proxy in status["health"] for fault in proxy["faults"]}
            return (code == 1 and kind in kinds) or is_over()

        started, self.checks_health = time.monotonic(), True
        await self._await_status(kind, names_fault, self.patience)
        self.slowest_report = max(self.slowest_report, time.monotonic() - started)
        if "0" not in await self.health_metrics() and not is_over():
            self.report(FAULT, f"the metrics don't show {kind}")

    async def health_metrics(self):
        _, text = await self.command.ask("status", "-o", "prometheus")
        return set(re.findall(r"^meshnet_proxy_healthy\S* (\d)", text, re.MULTILINE))

    async def _await_status(self, subject, is_right, seconds):
        deadline = time.monotonic() + seconds
        while True:
            code, text = await self.command.ask("status", "--strict", "-o", "json")
            status = {"health": [], "differences": []} | json.loads(text or "{}")
            if is_right(code, status):
                return
            if time.monotonic() > deadline:
                details = status["health"], status["differences"][:2]
                raise Stuck(FAULT, f"status doesn't report {subject}: it exits with {code}, and has {details}")
            await asyncio.sleep(STATUS_PAUSE_SECONDS)

    async def await_record(self):
        """Wait until the log has a connection that starts from now on."""
        client = next(one for one in self.on_paths("relayed", "unwrapped") if one.kind == CONNECTION)
        ports = set()

        def is_logged():
            ports.add(client.endpoint[1])
            return any(f':{port}"' in LOG.read_text() for port in ports)

        await self.settle([client])
        await self.until(is_logged, lambda: (FAULT, f"the log lacks {join_host_port(*client.endpoint)}"))

    async def end_event(self):
        """Require that everything works again, and that nothing has leaked."""
        await self.settle(self.clients)
        if self.checks_health or self.random.random() < SPOT_CHECKS:
            await self.await_healthy()
        self.checks_health = False
        for client in self.clients:
            client.be_strict()
        for leak in self.site.take_leaks():
            self.report(LEAK, leak)

    def check_resources(self):
        """Compare the second quarter of the events with the last, and return the figures."""
        if len(self.samples) < MIN_SAMPLES:
            return "too few events to judge memory"
        quarter = len(self.samples) // 4
        (early_kib, early_files), (late_kib, late_files) = (
            map(statistics.median_low, zip(*part, strict=True))
            for part in (self.samples[quarter : 2 * quarter], self.samples[-quarter:])
        )
        text = f"{early_kib / 1024:.1f} to {late_kib / 1024:.1f} MiB, {early_files} to {late_files} files"
        if late_kib > early_kib * MAX_GROWTH or late_files > early_files + MAX_MORE_FILES:
            self.report(FAULT, f"it grew from {text}")
        return text
