"""Whose a namespace is, and how work as its root fails; a pod's own root is tests/cni/test_user_namespace.py."""

from __future__ import annotations

import errno
import os

import pytest

from meshnet.kernel import userns
from meshnet.kernel.netns import NamespaceRef, open_namespace
from meshnet.model.errors import NamespaceError, PermissionMissing


@pytest.fixture
def own():
    with open_namespace(NamespaceRef("path", "/proc/self/ns/net")) as namespace:
        yield namespace


def test_the_caller_s_own_user_namespace_is_nobody_s_besides(own, monkeypatch):
    """Whoever runs these may himself have been put into another one's network namespace: both cases are made here."""
    monkeypatch.setattr(userns.fcntl, "ioctl", lambda *_: os.open(userns.CURRENT_USERNS_PATH, os.O_RDONLY))
    before = len(os.listdir("/proc/self/fd"))
    assert userns.open_owner(own) is None
    assert len(os.listdir("/proc/self/fd")) == before


def test_another_one_is_handed_over_and_no_child_inherits_it(own, monkeypatch):
    monkeypatch.setattr(userns.fcntl, "ioctl", lambda *_: os.open("/proc/self/ns/uts", os.O_RDONLY))
    found = userns.open_owner(own)
    assert found is not None and not os.get_inheritable(found)
    os.close(found)


@pytest.mark.parametrize(("code", "kind"), [(errno.EPERM, PermissionMissing), (errno.ENOTTY, NamespaceError)])
def test_whose_it_is_can_t_be_seen(own, monkeypatch, code, kind):
    def refuse(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(userns.fcntl, "ioctl", refuse)
    with pytest.raises(kind, match="/proc/self/ns/net"):
        userns.open_owner(own)


@pytest.mark.parametrize(
    ("code", "kind"), [(errno.EPERM, PermissionMissing), (errno.EINVAL, NamespaceError), (errno.ENOSPC, NamespaceError)]
)
def test_why_it_can_t_be_entered(own, monkeypatch, code, kind):
    def refuse(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(userns, "setns", refuse)
    with pytest.raises(kind, match="can't enter the user namespace of /proc/self/ns/net"):
        userns.enter_as_root(-1, own)


def test_a_map_without_user_0(own, monkeypatch):
    def refuse(_):
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(userns, "setns", lambda *_: None)
    monkeypatch.setattr(userns, "_may_set_groups", lambda: False)
    monkeypatch.setattr(userns.os, "setgid", refuse)
    with pytest.raises(NamespaceError, match="can't become its user 0"):
        userns.enter_as_root(-1, own)


def test_what_is_no_user_namespace_is_refused(own):
    with open(os.devnull) as file, pytest.raises(NamespaceError, match="can't enter the user namespace of"):
        userns.enter_as_root(file.fileno(), own)
