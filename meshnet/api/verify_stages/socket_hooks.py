"""Finds a socket load balancer that takes a pod's connections past its rules, which no test packet can show."""

from __future__ import annotations

import os

from meshnet.api.verify_stages.target import Target
from meshnet.core.compiler.meaning import predict
from meshnet.core.kernel.connect_hooks import read_connect_hooks
from meshnet.core.kernel.netlink.sockets import processes_in
from meshnet.core.model.cidr import Family, parse_cidr
from meshnet.core.model.flow import Flow
from meshnet.core.model.observed.connect_hooks import BYPASS, FIX, HIDDEN_SERVICE, UNTESTED, ConnectHooks, Rewrite
from meshnet.core.model.spec import ALL, Spec
from meshnet.core.model.value import replace
from meshnet.probe.cases.samples import find_unused_id
from meshnet.probe.results import Verification, noting
from meshnet.probe.stage_results import FaultKind, ProgramFault

SOME_POD = {4: parse_cidr("198.18.0.1").network, 6: parse_cidr("2001:2::1").network}


def check_socket_hooks(target: Target) -> Verification:
    spec = target.subject.interception
    if spec is None or not (spec.is_only_a_sidecar and spec.outbound.active):
        return Verification()
    pids = [process.pid for process in processes_in(os.fstat(target.namespace.fd)) if process.pid != os.getpid()]
    return judge_hooks(spec, read_connect_hooks(target.namespace, pids))


def judge_hooks(spec: Spec, hooks: ConnectHooks) -> Verification:
    for rewrite in hooks.rewrites:
        if _bypasses_proxy(spec, rewrite):
            return Verification(program_faults=(ProgramFault(FaultKind.BYPASS, f"{BYPASS}: {rewrite}", FIX),))
    if hooks.rewrites:
        return noting(f"{HIDDEN_SERVICE}: {hooks.rewrites[0]}; {FIX}")
    return noting(f"{UNTESTED}; if it balances Services, {FIX}") if hooks.is_untested else Verification()


def _bypasses_proxy(spec: Spec, rewrite: Rewrite) -> bool:
    is_meant = _is_intercepted(spec, rewrite.family, rewrite.service, rewrite.service_port)
    return is_meant and not _is_intercepted(spec, rewrite.family, rewrite.backend, rewrite.backend_port)


def _is_intercepted(spec: Spec, family: Family, address: int, port: int) -> bool:
    """Return whether the spec intercepts this destination for the applications that it selects."""
    spec = replace(spec, outbound=replace(spec.outbound, users=ALL, groups=ALL, cgroups=ALL))
    owner = find_unused_id(spec, {*spec.sidecar.uids, *spec.sidecar.gids, *spec.outbound.exclude_groups})
    flow = Flow("out", family, "tcp", SOME_POD[family], address, port=port, interface="eth0", uid=owner, gid=owner)
    return predict(spec, flow).disposition == "outbound-proxy"
