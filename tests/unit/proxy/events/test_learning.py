import errno
import os
import random
from dataclasses import replace

import pytest

from meshnet.core.model.errors import UsageError
from meshnet.proxy.events import learning
from meshnet.proxy.events.learning import LearnedPolicy
from meshnet.proxy.policy.file import parse_policy
from tests.unit.sandbox.records import ALLOWED, REFUSED

REJECTED = replace(REFUSED, rule="rules[1]")


@pytest.fixture
def path(tmp_path):
    return tmp_path / "policy"


def learn(path, *records, **options):
    lines = []
    learned = LearnedPolicy(str(path), lines.append, **options)
    for record in records:
        learned.add(record)
    learned.finish()
    return lines


def test_the_file_keeps_its_sections_comments_and_mode(path):
    path.write_bytes(b"\xef\xbb\xbf# caf\xe9\r\ndeny ads.test\r\n# ours\r\nallow *.z.test # all")
    path.chmod(0o640)
    records = [replace(ALLOWED, host=name) for name in ("ads.test", "www.z.test", "B.test", "a.test")]
    lines = learn(path, *records, REJECTED, replace(ALLOWED, host=None, address="2001:db8::1"))
    assert path.read_bytes() == (
        b"# caf\xe9\ndeny ads.test\n# ours\nallow *.z.test # all\n\n"
        b"# learned\nallow [2001:db8::1]:443\nallow a.test:443\nallow b.test:443\n"
    )
    assert lines == [f"added 3 destinations to {path}"] and path.stat().st_mode & 0o777 == 0o640


def test_no_name_adds_anything_but_itself(path):
    rng, parts = random.Random(1), [*"*\n\r ,#:/.\x1b\x9b[ß\u212a0", "allow ", "10.0.0.1", *["ab", ".test"] * 8]
    names = ["".join(rng.choices(parts, k=rng.randint(1, 4))) for _ in range(1000)]
    learn(path, *(replace(ALLOWED, host=name, server_name=name[::-1]) for name in names))
    allow, deny = parse_policy(path.read_bytes(), "policy")
    assert not deny and len(allow) == len(path.read_text().splitlines()) > 10
    assert {rule.host for rule in allow} <= {one.removesuffix(".") for name in names for one in (name, name[::-1])}
    assert not set("*\x1b#,/") & set(path.read_text())


def test_beside_an_allowlist_only_what_a_rule_refused_is_collected(path):
    ping = replace(REJECTED, host=None, protocol="icmp", port=0, kind="packet")
    useless = replace(ping, address="198.18.3.4"), replace(REFUSED, host="limit.test"), replace(REJECTED, port=0)
    lookup = replace(REJECTED, host="name.test", kind="lookup", port=53)
    learn(path, ALLOWED, ping, lookup, replace(REJECTED, server_name="site.test"), *useless, is_wanted=bool)
    assert path.read_text() == "allow 192.0.2.1\nallow name.test\nallow site.test:443\n"


def test_a_connection_replaces_its_lookup_and_edits_are_kept(path):
    learned = LearnedPolicy(str(path), print)
    learned.add(replace(ALLOWED, kind="lookup", port=53))
    learned.save()
    assert path.read_text() == "allow shop.test:53\n"
    learn(path, replace(ALLOWED, host="ftp.test", port=21), replace(ALLOWED, host="ftp.test", port=40000))
    learned.add(ALLOWED)
    assert learned.finish() and path.read_text() == "allow ftp.test\nallow shop.test:443\n"


def test_the_file_stays_within_the_limit_of_a_policy(path, monkeypatch):
    monkeypatch.setattr(learning, "MAX_RULES", 5)
    path.write_text("allow a.test, b.test\n")
    lines = learn(path, *(replace(ALLOWED, port=port) for port in range(1, 40)))
    assert len(parse_policy(path.read_bytes(), "")[0]) == 5 and "is full" in lines[0] and len(lines) == 2


@pytest.mark.parametrize(("code", "added"), [(errno.ENOSPC, ""), (errno.EBUSY, "allow shop.test:443\n")])
def test_a_file_that_cannot_be_replaced_loses_nothing(path, monkeypatch, code, added):
    def fail(*_, **__):
        raise OSError(code, os.strerror(code))

    path.write_text("allow a.test\n")
    monkeypatch.setattr(os, "replace", fail)
    assert learn(path, ALLOWED)[-1].startswith("added" if added else "error")
    assert path.read_text() == f"allow a.test\n{added}" and list(path.parent.iterdir()) == [path]


def test_a_link_that_appears_later_is_not_followed(path, tmp_path):
    learned = LearnedPolicy(str(path), print)
    path.unlink()
    path.symlink_to(tmp_path / "other")
    learned.add(ALLOWED)
    assert not learned.finish() and not (tmp_path / "other").exists()


def test_unsuitable_files_are_refused(path, tmp_path):
    path.write_text("kind: Host\n")
    for unsuitable in (path, tmp_path, tmp_path / "no/folder", os.devnull, ""):
        with pytest.raises(UsageError):
            learn(unsuitable)
    (tmp_path / "link").symlink_to(path)
    with pytest.raises(UsageError, match="same file"):
        learn(tmp_path / "link", other_files={"--policy": str(path)})
    assert path.read_text() == "kind: Host\n"


def test_a_keyword_is_never_learned(path):
    learn(path, *(replace(ALLOWED, host=name) for name in ("private", "PRIVATE.", "a.test")))
    assert path.read_text() == "allow a.test:443\n"


def test_later_runs_add_to_the_learned_section(path):
    path.write_text("# learned\nallow z.test\n\n# ours\nallow c.test\nallow b.test\n")
    learn(path, ALLOWED, replace(ALLOWED, host="private"))
    assert path.read_text() == "# learned\nallow shop.test:443\nallow z.test\n\n# ours\nallow c.test\nallow b.test\n"
