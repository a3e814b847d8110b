"""Send ADD, CHECK and DEL to the plugin as the CNI guide does."""

import contextlib
import shlex
import sys

import pytest

from tests.netns.guides.guide_reader import NamespaceReader, Section

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.needs("nsenter")]

PLUGIN = (sys.executable, "-c", "from meshnet.cni.plugin.entry import run; run()")


def test_the_plugin_by_hand(tmp_path):
    with contextlib.ExitStack() as stack:
        reader = NamespaceReader(stack, tmp_path)
        reader.add_host("")
        reader.save("/run/bin/meshnet-cni", f"#!/bin/sh\nexec {shlex.join(PLUGIN)}\n")
        reader.output("chmod +x /run/bin/meshnet-cni")
        section = Section("cni", "Try the plugin by hand", reader)
        for step in ("Save this", "Create the namespace", "Send CHECK", "Send ADD again"):
            section.follow(step)
        assert reader.output("find /run/meshnet-demo/demo -type f") == ""
        section.follow("Delete the namespace")
        assert section.remaining == []
        assert reader.output("ip netns && nft list ruleset") == ""
