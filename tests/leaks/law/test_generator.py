"""The generator draws every field of a Host spec."""

from random import Random
from typing import get_args

import pytest

from meshnet.core.model.captures import Action
from meshnet.core.spec.host_fields import HOST
from meshnet.core.spec.shapes import Section, SectionList, SectionMap
from tests.leaks.law.rounds import draw
from tests.leaks.law.specs import Generator
from tests.leaks.law.stored import dump_round, load_round
from tests.leaks.law.world import SENDERS


@pytest.fixture(scope="module")
def specs():
    random = Random(1)
    return [spec for _ in range(300) for spec in Generator(random, random.sample(SENDERS, 2)).specs()]


def missing_fields(shape, values, path=""):
    """Yield the fields of a shape that none of the values has."""
    if not values:
        yield path
    elif isinstance(shape, SectionMap):
        yield from missing_fields(shape.entries, [mapping.values() for mapping in values], path)
    elif isinstance(shape, SectionList):
        entries = [entry for entries in values for entry in entries if isinstance(entry, dict)]
        yield from missing_fields(shape.entry_section, entries, path)
    elif isinstance(shape, Section):
        for field in shape.fields:
            settings = [mapping[field.key] for mapping in values if field.key in mapping]
            yield from missing_fields(field.shape, settings, f"{path}.{field.key}")


def test_every_field_and_action_is_drawn(specs):
    assert not list(missing_fields(HOST, specs)), "draw it in specs.py, and teach it to oracle.py"
    assert {rule["action"] for spec in specs for rule in spec["rules"]} == set(get_args(Action))


def test_a_missing_field_is_noticed(specs):
    assert list(missing_fields(HOST, [spec for spec in specs if "hairpin" not in str(spec)])) == [".rules.hairpin"]


def test_a_stored_round_is_the_drawn_one():
    round_ = draw(1, "nftables", 1)
    assert load_round(dump_round(round_)) == round_
