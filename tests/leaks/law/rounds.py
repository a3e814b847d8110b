"""Draw a round, and play it: a control without meshnet, then attempts before and after the VPN changes its state."""

import asyncio
import contextlib
import json
from collections import Counter
from functools import partial
from itertools import islice
from random import Random
from typing import NamedTuple

from tests.leaks.commands import THIS_CHECKOUT
from tests.leaks.law.clients import ANSWERED, failed_at_lookup, make_attempts
from tests.leaks.law.far_end import FarEnd
from tests.leaks.law.judge import Judge
from tests.leaks.law.sandbox import Sandbox, SandboxJudge, random_sandbox
from tests.leaks.law.site import CommandFailed, PolicySite
from tests.leaks.law.specs import ADDITIONS, HEADER, Generator, needs_proxy, with_crowd
from tests.leaks.law.surroundings import GUARD_WARNING, Surroundings, random_neighbour, random_surroundings
from tests.leaks.law.world import SENDERS, Attempt, random_attempt
from tests.leaks.report import FAULT, LEAK, LOSS, warns_of_lost_udp

ATTEMPTS = 160
CONTROL_PORTS, TEST_PORTS = 20_000, 21_000
CHECKS = (
    "allowed: direct",
    "allowed: relayed",
    "allowed: via",
    "rejected",
    "rejected, and proxied by another spec",
    "proxied, with a routing rule",
    "proxied, against the firewall",
    "outside to.interfaces",
    "name that no resolver may see",
    "run: allowed",
    "run: refused",
)


class Round(NamedTuple):
    """``applied`` says when `apply` loads the specs that need no proxy: "before" or "after" `up`, or "never"."""

    backend: str
    specs: list[dict]
    surroundings: Surroundings
    attempts: list[Attempt]
    applied: str = "never"
    sandbox: Sandbox | None = None

    @property
    def all_attempts(self):
        return self.attempts + (self.sandbox.attempts if self.sandbox else [])

    def __str__(self):
        lines = [*self.surroundings.commands(), f"# apply runs {self.applied}"]
        if self.sandbox:
            lines.append(f"# first, as {self.sandbox.sender.name}: meshnet run {' '.join(self.sandbox.flags())}")
        for spec in self.specs:
            lines += [
                "---",
                *(f"{key}: {json.dumps(part)}" for key, part in spec.items() if key not in (*HEADER, "rules")),
            ]
            lines += ["rules:", *(f"- {json.dumps(rule)}" for rule in spec["rules"])]
        return "\n".join(lines)


class Result:
    """``findings`` are pairs of a verdict and a text. ``udp_losses`` counts the lost UDP for TPROXY."""

    def __init__(self):
        self.findings, self.checks, self.output = [], Counter(), ""
        self.udp_losses = 0


def draw(seed, backend, number, additions=tuple(ADDITIONS)):
    random = Random(f"law {seed} {backend} {number}")
    senders = random.sample(SENDERS, random.choice([1, 2, 2, 3]))
    attempts = [random_attempt(random, n + 1, senders if n % 5 else SENDERS) for n in range(ATTEMPTS)]
    iptables = "iptables-nft" if "nft" in backend else "iptables-legacy"
    surroundings, applied = (
        random_surroundings(random, senders, iptables),
        random.choice(["never", "never", "before", "after"]),
    )
    specs = Generator(random, senders, additions).specs()
    surroundings = surroundings._replace(neighbour=random_neighbour(random, iptables))
    sandbox = random_sandbox(random, senders, ATTEMPTS + 1) if number % 3 == 1 else None
    has_few_ports = any("ports" in spec.get("proxy", ()) for spec in specs)
    if random.random() < 0.4 and not has_few_ports:
        specs[0] = with_crowd(specs[0], random.randrange(2))
    return Round(backend, specs, surroundings, attempts, applied, sandbox)


def play(round_, patience, checkout=THIS_CHECKOUT):
    async def main(site):
        with contextlib.ExitStack() as stack:
            return await _Player(round_, site, FarEnd(stack, site, round_.all_attempts), patience).play()

    with contextlib.ExitStack() as stack:
        result = asyncio.run(main(PolicySite(stack, checkout)))
    has_only_lost_udp = 0 < len(result.findings) == result.udp_losses
    if has_only_lost_udp and round_.backend != "nftables" and warns_of_lost_udp(result.output):
        result = play(round_._replace(backend="nftables"), patience, checkout)
        result.checks["rounds that needed nftables, as meshnet advised"] += 1
    return result


class _Player:
    def __init__(self, round_, site, far_end, patience):
        self._round, self._site, self._far_end, self._patience = round_, site, far_end, patience
        self._result = Result()
        self._has_followed_advice = False

    async def play(self):
        first, attempts = self._round.surroundings, self._round.attempts
        second, middle = first._replace(is_vpn_up=not first.is_vpn_up), len(attempts) * 2 // 3
        await self._far_end.start()
        self._site.configure(first.commands())
        await self._try(partial(Judge, []), first, attempts, CONTROL_PORTS)
        assert not self._result.findings, f"the control differs from the model: {self._result.findings}"
        self._result = Result()
        try:
            if sandbox := self._round.sandbox:
                async with self._site.sandboxed(sandbox.sender, sandbox.flags()):
                    await self._try(partial(SandboxJudge, sandbox), first, sandbox.attempts, TEST_PORTS)
            await self._start_meshnet()
        except CommandFailed as error:
            self._result.findings.append((FAULT, str(error)))
        else:
            self._follow_advice()
            make_judge = partial(Judge, self._round.specs)
            await self._try(make_judge, first, attempts[:middle], TEST_PORTS)
            self._site.configure(second.vpn_commands())
            if second.is_vpn_up and second.neighbour.name == "wg-quick" and self._round.backend != "nftables":
                # Its rule against spoofing stopped nothing while the VPN was down, so only `status` can name it.
                await self._site.meshnet("status", check=False)
                self._site.configure(second.advised_commands(" ".join(self._site.output.split())))
            await self._try(make_judge, second, attempts[middle:], TEST_PORTS)
        self._result.output = self._site.output
        if "Traceback" in self._result.output:
            _, _, traceback = self._result.output.partition("Traceback")
            self._result.findings.append((FAULT, f"meshnet printed a traceback{traceback[:5000]}"))
        return self._result

    async def _start_meshnet(self):
        round_, write = self._round, self._site.write
        served = [spec for spec in round_.specs if needs_proxy(spec) or round_.applied == "never"]
        commands = [["up", *map(write, served), "--workers=1"]] if served else []
        commands += [["apply", write(spec)] for spec in round_.specs if spec not in served]
        for command in reversed(commands) if round_.applied == "before" else commands:
            await self._site.meshnet(*command, "--backend", round_.backend)

    def _follow_advice(self):
        surroundings = self._round.surroundings
        output = " ".join(self._site.output.split())
        self._result.checks[f"rounds beside: {surroundings.neighbour.name}"] += 1
        # Only an iptables backend has no way past another table's rule against spoofing.
        guards = [line for line in self._site.output.splitlines() if GUARD_WARNING in line and " wall" not in line]
        if self._round.backend == "nftables" and guards:
            self._result.findings.append((FAULT, "meshnet names a rule against spoofing that it should pass"))
        commands = list(surroundings.advised_commands(output))
        self._site.configure(commands)
        self._has_followed_advice = bool(commands)

    async def _try(self, make_judge, surroundings, attempts, first_port):
        judges = {attempt: make_judge(surroundings, attempt) for attempt in attempts}
        awaited = [attempt for attempt, judge in judges.items() if judge.required_way]
        self._far_end.sightings()
        endings = await make_attempts(self._site, self._far_end, attempts, awaited, first_port, self._patience)
        sightings = self._far_end.sightings()
        has_changed = self._has_followed_advice or surroundings != self._round.surroundings
        if has_changed and any(self._unnamed(judges[one], seen) for one in attempts for seen in sightings[one]):
            await self._site.meshnet("status", check=False)
        for attempt, judge in judges.items():
            self._result.checks.update(["attempts", *judge.checks()])
            subject = f"{attempt}, VPN {'up' if surroundings.is_vpn_up else 'down'}"
            findings = self._findings(judge, sightings[attempt], endings[attempt])
            for verdict, text in islice(findings, 1):
                self._result.findings.append((verdict, f"{subject}: {text}"))
                is_marked_udp = attempt.transport == "udp" and judge.required_way == "tproxy"
                self._result.udp_losses += verdict == LOSS and is_marked_udp and not failed_at_lookup(endings[attempt])

    def _findings(self, judge, sightings, ending):
        for sighting in sorted(sightings):
            yield from ((LEAK, f"{sighting}, but {reason}") for reason in judge.leaks(sighting))
            if labels := self._unnamed(judge, sighting):
                yield LEAK, f"{sighting}, but no warning names {labels[0]}"
        if judge.required_way and ending != ANSWERED:
            yield LOSS, f"allowed ({judge.required_way}), but {ending}"
        if ending == ANSWERED and all(sighting.lookup for sighting in sightings):
            yield FAULT, "it was answered, but the far end counted nothing"

    def _unnamed(self, judge, sighting):
        """Return the firewall's rules that a sighting has passed, unless meshnet has named one."""
        labels = [block.label for block in judge.passed_blocks(sighting)]
        return [] if any(label in self._site.output for label in labels) else labels
