"""The events. Each says which clients it concerns, and all others must notice nothing."""

import asyncio
import os
import signal
from functools import partial

from meshnet.core.kernel.process.locks import NamespaceLock
from tests.leaks.report import FAULT
from tests.leaks.service.clients import LOOKUP, STREAM
from tests.leaks.service.commands import COMMANDS, LOG, SERVICES, SPEC, SUPERVISED, UNIT_RELOADS, Command
from tests.leaks.service.world import DIRECT, NOTHING, REAL, RELAYED, RESOLVER, SYNTHETIC, UNWRAPPED, UPSTREAMS
from tests.netns.rigging.shell import sh

OUTAGES = ("drop", "reject")
GAP_SECONDS = 0.3
FLUSHES = (
    "nft flush ruleset",  # which also turns conntrack off
    "nft 'flush ruleset; table inet f { chain i { type filter hook input priority 0; ct state new accept; }; }'",
)
FLUSH_LEGACY = """for tool in iptables ip6tables; do
    printf '*%s\\nCOMMIT\\n' raw mangle nat filter | $tool-legacy-restore
done"""


def may_fail(clients):
    for client in clients:
        client.tolerate({NOTHING})


async def reload(judge):
    """Send SIGHUP, or do what the unit does for a reload."""
    command = judge.command
    uses_signal = command.name not in UNIT_RELOADS or judge.random.random() < 0.5
    if uses_signal:
        command.send_signal(signal.SIGHUP)
    if not uses_signal or command.name == "sidecar":
        code, _ = await command.ask(*UNIT_RELOADS[command.name], "--backend", command.backend)
        if code:
            judge.report(FAULT, f"the reload exited with {code}: {command.last_stderr}")


async def reload_invalid(judge):
    command, start = judge.command, len(judge.command.output)
    field = f"unknown{start}"
    command.write_spec(**{field: True})
    command.send_signal(signal.SIGHUP)
    await judge.until(lambda: field in command.output[start:], lambda: (FAULT, "the invalid field isn't named"))
    await judge.settle(judge.clients)
    command.write_spec()
    await reload(judge)


async def edit(path, outcomes, judge, reload=reload):
    command, clients = judge.command, judge.on_paths(path)
    outcome = judge.random.choice([one for one in outcomes if one != getattr(command.policy, path)])
    setattr(command.policy, path, outcome)
    may_fail(clients)
    for client in clients:
        client.expect({SYNTHETIC if client.kind == LOOKUP and outcome != NOTHING else outcome})
    if path == "listed":
        command.write_list()
    else:
        command.write_spec()
        await reload(judge)
    await judge.settle(clients)


async def overtake_reload(judge):
    """A reload has read the spec and waits for the lock, while another process applies a newer one."""
    command = judge.command
    with NamespaceLock(judge.site.router, 60):
        command.send_signal(signal.SIGHUP)
        await judge.until(command.lock_users, lambda: (FAULT, "no reload waits for the lock"))
        waiting = command.lock_users()
        for pid in waiting:
            os.kill(pid, signal.SIGSTOP)

    async def apply_first(judge):
        await command.ask("apply", SPEC, "--backend", command.backend, "--reset-connections")
        for pid in waiting:
            os.kill(pid, signal.SIGCONT)
        await judge.until(lambda: set(waiting).isdisjoint(command.children()), lambda: (FAULT, "the reload hangs"))

    await edit("guest", (RELAYED, NOTHING), judge, apply_first)


async def edit_policy(judge):
    """An edit of run's policy applies to new connections and to every datagram."""
    policy = judge.command.policy
    policy.listed = RELAYED if policy.listed == NOTHING else NOTHING
    clients = [client for client in judge.on_paths("listed") if client.kind not in (STREAM, LOOKUP)]
    for client in clients:
        client.expect({policy.listed})
    judge.command.write_list()
    await judge.settle(clients)


async def reload_neighbour(judge):
    """The VPN client or Docker writes its rules again, in front of meshnet's."""
    await asyncio.to_thread(sh, judge.site.router, "\n".join(judge.site.neighbour.firewall()))


async def signal_worker(number, judge):
    workers = judge.command.workers()
    if not workers:
        judge.report(FAULT, "it has no worker that could be replaced")
        return
    pid = judge.random.choice(sorted(workers))
    may_fail(judge.carried_by(workers[pid]))
    os.kill(pid, number)

    def is_gone():
        return pid not in judge.command.workers()

    def is_replaced():
        return is_gone() and len(judge.command.workers()) >= len(workers)

    if number == signal.SIGSTOP:
        await judge.await_fault("worker-hung", lambda: not judge.command.is_stopped(pid))
    await judge.until(is_replaced, lambda: (FAULT, f"a worker of {workers[pid]} isn't replaced"))


async def cut_upstream(judge):
    verdict = judge.random.choice(OUTAGES)
    failover = judge.on_paths("failover") if judge.command.policy.has_failover else []
    movers = [client for client in failover if client.kind != LOOKUP]
    may_fail(judge.on_paths("via", "alias", "failover"))
    for client in movers:
        client.expect({"b"})
    with judge.site.outage([UPSTREAMS["a"]], verdict):
        if verdict == "reject":
            judge.site.end_connections("a")
        await judge.await_fault("upstream-failing")
        await judge.settle(failover)
    for client in movers:
        client.expect({"a", "b"} if client.is_open else {"a"})
    await judge.settle(judge.on_paths("via", "failover"))
    for client in movers:  # each worker returns in its own time
        client.expect({"a", "b"})


async def cut_resolver(judge):
    for client in judge.on_paths("named"):
        if client.kind == LOOKUP:
            client.family = 4  # resolv.conf names only that address, and a client's own choice is no fault of the proxy
    may_fail(client for client in judge.on_paths("named", "listed") if not client.is_open)
    may_fail(client for client in judge.on_paths("relayed") if client.kind == LOOKUP)
    with judge.site.outage(RESOLVER.values(), judge.random.choice(OUTAGES)):
        await (judge.await_fault("resolver-failing") if judge.command.name in SUPERVISED else asyncio.sleep(2))


async def cut_application(judge):
    may_fail(one for one in judge.carried_by("unwrap") if one.kind != STREAM)
    judge.site.application.close()
    await judge.await_fault("application-unreachable")
    await judge.site.start_application()


async def flush(judge):
    """Until the rules are back, nothing can keep traffic from leaving."""
    for client in judge.clients:
        if client.path.name != "untouched":
            client.tolerate({NOTHING, DIRECT, REAL})
    with judge.command.delayed_repair():
        script = FLUSH_LEGACY if judge.command.backend == "iptables-legacy" else judge.random.choice(FLUSHES)
        sh(judge.site.router, script)
        for client in judge.clients:
            client.hurry(0)
        await asyncio.sleep(GAP_SECONDS)
        # To conntrack, a reply that crosses the repair is a flow that the server opened, which no spec forbids.
        judge.site.answers_strays = False
    await judge.settle(judge.clients)
    await judge.await_healthy()
    judge.site.answers_strays = True
    await judge.settle(judge.clients)
    judge.site.take_leaks()


async def flush_routing(judge):
    may_fail(judge.carried_by("unwrap", *["proxy"] * (judge.command.name == "sidecar")))
    sh(judge.site.router, "for family in -4 -6; do ip $family route flush table all protocol 109; done")
    await judge.await_healthy()


async def obstruct(obstacle, judge):
    """Give the command something to do and to say while it can't write."""
    with obstacle(judge.command):
        events = (edit_policy,) if judge.command.name == "run" else (reload, flush)
        await judge.random.choice(events)(judge)
        await judge.settle(judge.clients)
    if judge.command.has_log:
        await judge.await_record()


async def rotate_log(judge):
    LOG.unlink(missing_ok=True)
    LOG.touch()
    judge.command.send_signal(signal.SIGUSR1)
    if judge.command.has_log:
        await judge.await_record()


async def restart(number, judge):
    may_fail(judge.carried_by("proxy", "unwrap"))
    command = judge.command
    command.send_signal(number)
    old, command.processes = command.processes, []
    await judge.until(lambda: all(one.poll() is not None for one in old), lambda: (FAULT, "it doesn't end"))
    command.start()
    await judge.await_healthy(is_starting=True)


EVENTS = {
    "reload": (reload, SERVICES, 2),
    "reload-invalid": (reload_invalid, (*SUPERVISED, "sidecar"), 1),
    "edit-rule": (partial(edit, "edited", (RELAYED, "b", NOTHING)), SUPERVISED, 3),
    "edit-sidecar-rule": (partial(edit, "edited", (RELAYED, NOTHING)), ("sidecar",), 3),
    "edit-sender": (partial(edit, "guest", (RELAYED, NOTHING)), SUPERVISED, 2),
    "edit-list": (partial(edit, "listed", (RELAYED, NOTHING)), SUPERVISED, 2),
    "edit-trust": (partial(edit, "untrusted", (UNWRAPPED, NOTHING)), SUPERVISED, 2),
    "kill-worker": (partial(signal_worker, signal.SIGKILL), SERVICES, 4),
    "stop-worker": (partial(signal_worker, signal.SIGSTOP), SERVICES, 1),
    "cut-upstream": (cut_upstream, SUPERVISED, 1),
    "cut-resolver": (cut_resolver, (*SUPERVISED, "sidecar", "run"), 1),
    "cut-application": (cut_application, (*SUPERVISED, "unwrap"), 1),
    "flush-rules": (flush, SERVICES, 1),
    "reload-neighbour": (reload_neighbour, COMMANDS, 2),
    "edit-policy": (edit_policy, ("run",), 3),
    "flush-routes": (flush_routing, SERVICES, 1),
    "block-output": (partial(obstruct, Command.blocked_output), COMMANDS, 1),
    "close-output": (partial(obstruct, Command.closed_output), COMMANDS, 1),
    "fill-log": (partial(obstruct, Command.full_disk), COMMANDS, 1),
    "rotate-log": (rotate_log, SERVICES, 2),
    "overtake-reload": (overtake_reload, SUPERVISED, 0),
    "crash": (partial(restart, signal.SIGKILL), SERVICES, 0),
    "restart": (partial(restart, signal.SIGTERM), tuple(set(SERVICES) - {"up"}), 0),  # up removes its specs
}
"""Each event, its commands, and how often it is in a deck. Those in no deck come last, so that they hide no growth."""


def draw(random, command, count):
    """Return the names of ``count`` events, from shuffled decks."""
    weights = {name: weight for name, (_, commands, weight) in EVENTS.items() if command in commands}
    deck, names = [name for name, weight in weights.items() for _ in range(weight)], []
    while len(names) < count:
        names += random.sample(deck, len(deck))
    last = [name for name, weight in weights.items() if not weight][:count]
    return names[: count - len(last)] + last
