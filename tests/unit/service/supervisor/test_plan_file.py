import mmap
import os

import pytest

from meshnet.core.model.own_proxy import PROXY_ID, SYNTHETIC_CIDRS
from meshnet.proxy.egress.plan import EgressPlan
from meshnet.service.supervisor.egress import open_plan_file
from meshnet.service.supervisor.egress_plans import PackedPlan
from meshnet.service.watch.forked_job import run_apart

PLAN = EgressPlan({}, {}, SYNTHETIC_CIDRS, "first")
CHANGES = {
    "write": lambda fd: os.pwrite(fd, b"x", 0),
    "truncate": lambda fd: os.ftruncate(fd, 0),
    "map": lambda fd: mmap.mmap(fd, 0, access=mmap.ACCESS_WRITE),
    "reopen": lambda fd: os.open(f"/proc/self/fd/{fd}", os.O_RDWR),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_worker_can_read_the_plan_but_not_change_it(change):
    fd = open_plan_file(PackedPlan(PLAN.pack(), (), SYNTHETIC_CIDRS, ()))

    def as_worker():
        if os.geteuid() == 0:
            os.setuid(PROXY_ID)
        with pytest.raises(OSError, match=r"Bad file descriptor|Invalid argument|Permission denied"):
            CHANGES[change](fd)
        return EgressPlan.map(fd).revision

    try:
        assert run_apart(as_worker) == "first"
    finally:
        os.close(fd)
