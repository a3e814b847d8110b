"""Write a round as YAML and read it back, so that a regression stays the same when the generator changes."""

from pathlib import Path

import yaml

from tests.leaks.law.rounds import Round
from tests.leaks.law.sandbox import Sandbox
from tests.leaks.law.surroundings import Block, RoutingRule, Surroundings
from tests.leaks.law.world import SENDERS, SITES, Attempt, Sender, Subnet
from tests.netns.rigging.neighbours import Neighbour

REGRESSIONS = Path(__file__).with_name("regressions")
SENDERS_BY_NAME = {sender.name: sender for sender in SENDERS}
SITES_BY_PREFIX = {site.ipv4: site for site in SITES}


def dump_round(round_):
    """Return the round's text. An attempt is a row with the fields of ``Attempt``."""
    return yaml.safe_dump(_plain(round_), default_flow_style=None, sort_keys=False, width=120)


def load_round(text):
    document = yaml.safe_load(text)
    around = document["surroundings"]
    surroundings = Surroundings(
        routing=tuple(_record(RoutingRule, fields) for fields in around["routing"]),
        firewall=tuple(_record(Block, fields) for fields in around["firewall"]),
        is_vpn_up=around["is_vpn_up"],
        neighbour=_record(Neighbour, around["neighbour"]),
    )
    sandbox = None
    if fields := document["sandbox"]:
        sandbox = Sandbox(**fields)._replace(sender=SENDERS_BY_NAME[fields["sender"]], attempts=_attempts(fields))
    return Round(**document)._replace(surroundings=surroundings, attempts=_attempts(document), sandbox=sandbox)


def _plain(part):
    match part:
        case Sender():
            return part.name
        case Subnet():
            return part.ipv4
        case Round() | Sandbox() | Surroundings() | RoutingRule() | Block() | Neighbour():
            return _plain(part._asdict())
        case dict():
            return {key: _plain(entry) for key, entry in part.items()}
        case list() | tuple():
            return [_plain(entry) for entry in part]
    return part


def _attempts(section):
    return [_record(Attempt, dict(zip(Attempt._fields, row, strict=True))) for row in section["attempts"]]


def _record(kind, fields):
    fields = {key: tuple(entry) if isinstance(entry, list) else entry for key, entry in fields.items()}
    if "sender" in fields:
        fields["sender"] = SENDERS_BY_NAME[fields["sender"]]
    if fields.get("site"):
        fields["site"] = SITES_BY_PREFIX[fields["site"]]
    return kind(**fields)
