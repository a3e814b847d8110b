"""Choose the reply to one query from the treatment of its name, and start the lookup that it needs.

An answer with a synthetic address keeps the name's CNAME records, so programs such as Kerberos learn the canonical
name. The address stands for the name that was asked for, and an alias doesn't allow its target.

If other rules apply to the target, the answer has a TTL of 0, so that no cache reuses the address for the target. A
query with the DNSSEC OK flag then gets the address without the CNAME records. Recursive resolvers such as Unbound set
that flag, and would look the target up themselves.

``resolver.arpa`` gets an empty answer, so that the client doesn't discover an encrypted resolver and switch to it. This
host's own name, unless a rule lists it, gets its real addresses if the client may reach them. The real addresses of a
name that a rule matches are removed from the additional records of other answers, and an answer to ANY has the
synthetic ones.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, TypeVar

from meshnet.core.model.decision import decide_query, leaves_to_kernel
from meshnet.core.model.errors import NotAllowed
from meshnet.core.model.name_policy import NameDecision, Treatment
from meshnet.proxy.dns import choice
from meshnet.proxy.dns.failures import LookupFailed, NotCarried, UpstreamDown, is_forbidden
from meshnet.proxy.dns.host_files import LOOPBACK, host_files, is_localhost
from meshnet.proxy.dns.lookup import NameAddresses, read_addresses
from meshnet.proxy.dns.parents import is_denied_by_name, parents_of, with_parents
from meshnet.proxy.dns.real_answers import MAX_REAL_ADDRESSES
from meshnet.proxy.dns.resolver import MAX_WAITING_PER_CLIENT, TIMEOUT_SECONDS, Done, Result
from meshnet.proxy.dns.responder import FAMILY_OF_TYPE, SHORT_TTL_SECONDS, Responder
from meshnet.proxy.dns.through_upstream import RETRY_SECONDS, ResolverRoute, Upstream, is_outside_dns
from meshnet.proxy.local_addresses import locate
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.way_out import OWN_WAY, WayOut
from meshnet.proxy.wire import dns_message as wire
from meshnet.proxy.wire.dns_message import TTL_SECONDS
from meshnet.proxy.wire.dns_records import BLOCKED, negative_reply, shared_request, spellings

T = TypeVar("T")

HINT_TYPES = (wire.SVCB, wire.HTTPS)
"""These records hold a site's real addresses, and the key that hides its name from the check of the TLS server name."""

KEY_TYPES = (wire.DS, wire.DNSKEY)
"""A client that validates DNSSEC asks for these in each zone above a name (RFC 4035 section 5)."""

KEY_SECONDS = 300
"""How long after the TTL of a CNAME record the keys for its target can still be looked up."""

DISCOVERY_ZONE = "resolver.arpa"
"""Its records would move a client to an encrypted resolver, which no rule for names sees (RFC 9462 section 6.1)."""

FIRST_PAUSE_SECONDS = 0.001
UNKNOWN_NAME = (
    "{} doesn't exist for the public resolver that was asked through {}. "
    "For names that only the upstream's network knows, name its resolver with --resolver or names.resolver"
)


class Question(Responder):
    """One query on the way to its reply. Each step either replies, or starts a lookup that calls the next one."""

    __slots__ = ()

    def start(self, port: int) -> None:
        if self.site.real_answers and self.query.record_type in FAMILY_OF_TYPE:
            self.name = self.site.real_answers.original_name(self.asker.group, self.name)
        name = self.name
        is_arpa = name.endswith(".arpa")
        reverse = wire.parse_reverse_name(name) if is_arpa else None
        self.decision = decide_query(self.asker.group, name) if self.query.name else self._decide_unusual_name()
        treatment = self.decision.treatment
        if is_localhost(name):
            self._reply_with(LOOPBACK, TTL_SECONDS)
        elif reverse and self.site.names.is_synthetic(reverse):
            self._reply_to_reverse(reverse)
        elif is_arpa and DISCOVERY_ZONE in with_parents(name):
            self._reply_without_records(wire.NO_ERROR, TTL_SECONDS)
        elif self.query.record_type in wire.TRANSFER_TYPES:
            self.send(wire.build_reply(self.query, rcode=wire.REFUSED))
        elif self._is_family_closed():
            self._reply_without_records(wire.NO_ERROR, SHORT_TTL_SECONDS)
        elif treatment is Treatment.FORWARD or self._stays_local(reverse):
            is_plain = self.query.record_type in FAMILY_OF_TYPE or self.query.has_records
            step = self._pass_on if is_plain else partial(self._pass_on_screened, self._for_untouched_name)
            if treatment is not Treatment.FORWARD:
                step = partial(self._report_local_name, step)
            self._forward(step, is_untouched=True)
        elif own := self._own_addresses():
            self._reply_with(own, SHORT_TTL_SECONDS)
        elif self.site.search and self._may_be_short():
            self._run_task(partial(self.site.search, name), partial(self._on_search_done, port))
        else:
            self._answer_by_rules(port)

    def _may_be_short(self) -> bool:
        query = self.query
        is_for_address = query.record_type in FAMILY_OF_TYPE and not query.flags & wire.OPCODE_MASK
        return is_for_address and bool(query.name) and any(host_files().search_domains)

    def _on_search_done(self, port: int, answer: NameAddresses | None) -> None:
        if answer is None:
            self._answer_by_rules(port)
        else:
            self._reply_as_found(answer)

    def _answer_by_rules(self, port: int) -> None:
        if self.decision.treatment is Treatment.REJECT:
            self._reject(port)
        else:
            self._answer_allowed()

    def _is_family_closed(self) -> bool:
        """Return whether the resolver's answer would have addresses of a family in which the name is rejected."""
        family = FAMILY_OF_TYPE.get(self.query.record_type)
        decision = self.decision
        is_forwarded = decision.treatment in (Treatment.FORWARD, Treatment.FORWARD_IF_DIRECT)
        return is_forwarded and family is not None and family not in decision.families

    def _decide_unusual_name(self) -> NameDecision:
        """Decide for a name that is no host name. It must not smuggle one past the rules that they treat otherwise."""
        exact, careless = (decide_query(self.asker.group, text) for text in spellings(self.query.question))
        return exact if exact == careless else NameDecision(Treatment.REJECT, careless.rule or exact.rule)

    def _stays_local(self, reverse: str | None) -> bool:
        """Return whether a name is for the local network, or is an upstream's, which the proxy itself must resolve."""
        group = self.asker.group
        name = self.name
        if group.is_local and name in self.site.upstream_names:
            return True
        if reverse is None:
            is_local_name = bool(self.query.name) and group.keeps_local_name(name, self.decision)
        else:
            is_local_name = choice.is_near(reverse) and group.keeps_local_names(self.decision)
        resolver = self.asker.direct_resolver() if is_local_name else None
        return resolver is not None and choice.is_near(resolver.host)

    def _report_local_name(self, pass_on: Callable[[Result], None], result: Result) -> None:
        """Tell ``--learn`` about a name that keeps its real address, because its connections show only that."""
        exists = not isinstance(result, LookupFailed) and result.answers
        if exists and self.name not in self.site.upstream_names:
            self.site.report_answer(self.asker, self.name)
            self.site.report_resolver(self.asker)
        pass_on(result)

    def _own_addresses(self) -> Sequence[str]:
        """Return the addresses that /etc/hosts gives one of this host's own names, unless a rule lists that name."""
        group = self.asker.group
        addresses = host_files().hosts.get(self.name)
        if not addresses or group.is_sandbox or self.query.record_type not in FAMILY_OF_TYPE:
            return ()
        usable = [address for address in addresses if group.is_local or not Endpoint(address, 0).is_loopback]
        return usable if self._bypasses_proxy(usable) else ()

    def _bypasses_proxy(self, addresses: Sequence[str]) -> bool:
        """Return whether only a rule for ``any`` took the name, and its addresses are such as ``any`` leaves out."""
        group = self.asker.group
        if group.is_sandbox or not all(map(choice.is_on_this_host, addresses)):
            return False
        if group.listing(self.name) and not group.allows_only_lookups(self.name):
            return False
        return all(leaves_to_kernel(group, locate(address)) for address in addresses)

    def _reply_to_reverse(self, address: str) -> None:
        # With several clients, the answer would show one of them another's names.
        name = self.site.names.find_name(address) if self.asker.group.is_sandbox else None
        if name and self.query.record_type == wire.PTR:
            self.send(wire.build_reply(self.query, [wire.ptr_record(name)]))
        else:
            self._reply_without_records(wire.NO_ERROR if name else wire.NO_SUCH_NAME, 0)

    def _reject(self, port: int) -> None:
        query = self.query
        if query.record_type in KEY_TYPES and self._ask_for_keys():
            return
        if query.edns_flags and (original := self._admitted_original()):
            self.name = original
            self.start(port)
            return
        report = self.site.refusal(self.asker, self.name, self.decision, int(query.record_type == wire.A))
        if report is None:
            self._reply_with_synthetic(TTL_SECONDS)
            return
        report(port)
        self._note_query(is_refused=True)
        exists = query.is_for_root or parents_of(self.asker.group).allowed_below(self.name)
        rcode = wire.NO_ERROR if exists else wire.NO_SUCH_NAME
        an_alias_may_allow_it = query.record_type in KEY_TYPES or (query.edns_flags and self.asker.group.admits)
        seconds = 0 if an_alias_may_allow_it else TTL_SECONDS
        self._reply(negative_reply(query, rcode, SHORT_TTL_SECONDS, BLOCKED), seconds, report)

    def _ask_for_keys(self) -> bool:
        """Look up the keys of a refused zone in the way of an allowed name that needs them. False if none does."""
        group = self.asker.group
        zone = self.name
        if self.query.flags & wire.OPCODE_MASK or is_denied_by_name(group, zone):
            return False
        name = parents_of(group).allowed_below(zone) or self.site.names.read_alias(f"zone {group.key} {zone}")
        if name is None or (decision := decide_query(group, name)).treatment is Treatment.REJECT:
            return False
        self.name = name
        self.decision = decision
        if decision.treatment in (Treatment.LOOK_UP, Treatment.UPSTREAM):
            self._answer_allowed()
        else:
            self._forward(self._pass_on_records)
        return True

    def _admitted_original(self) -> str | None:
        """Return the allowed name that any worker has seen as an alias for this one. Validators ask for the target."""
        group = self.asker.group
        if not group.admits or self.query.record_type not in FAMILY_OF_TYPE or group.listing(self.name):
            return None
        name = self.site.names.read_alias(f"target {group.key} {self.name}")
        return name if name and decide_query(group, name).treatment is Treatment.FORWARD_IF_DIRECT else None

    def _note_targets(self, result: Result) -> None:
        """Let a validating client fetch the keys for the targets of an allowed name's CNAME records."""
        asker = self.asker
        names = self.site.names
        if not self.query.edns_flags or self.query.record_type in KEY_TYPES or isinstance(result, LookupFailed):
            return
        if (targets := result.aliases()) and not asker.chose_resolver(self.site.configured_resolver):
            seconds = result.expires - result.received + KEY_SECONDS
            keys = {f"zone {asker.group.key} {zone}" for target in targets for zone in with_parents(target)}
            with contextlib.suppress(OSError):  # a client that doesn't validate needs none of this
                for key in keys.union(f"target {asker.group.key} {target}" for target in targets):
                    names.write_alias(key, self.name, seconds)

    def _answer_allowed(self) -> None:
        query = self.query
        decision = self.decision
        is_for_address = query.record_type in FAMILY_OF_TYPE and query.name is not None
        only_by_address = decision.rule is None  # ``run --allow CIDR`` allows a name's addresses, and no other record
        if query.record_type in KEY_TYPES and decision.treatment is not Treatment.FORWARD_IF_DIRECT:
            self.site.report_validation(self.asker)
        if query.flags & wire.OPCODE_MASK:
            self.send(wire.build_reply(query, rcode=wire.NOT_IMPLEMENTED))
        elif query.record_type in HINT_TYPES or (only_by_address and not is_for_address):
            self._reply_without_records(wire.NO_ERROR, TTL_SECONDS)
        elif decision.treatment is Treatment.FORWARD_IF_DIRECT:
            self._forward(self._admit if self.asker.group.admits else self._pass_on_if_direct)
        elif decision.treatment is Treatment.UPSTREAM or self.asker.group.is_sandbox:
            self._ask_through_upstream(is_for_address=is_for_address)
        else:
            self._ask_directly(is_for_address=is_for_address)

    def _forward(self, step: Callable[[Result], None], *, is_untouched: bool = False) -> None:
        """Ask the client's resolver, or the host's if the rules keep the client from its own."""
        asker = self.asker
        query = self.query
        way = self.site.way(self.asker, self.name)
        source = choice.forwarding_source(asker, way, int(time.monotonic()))
        is_verbatim = query.has_records and is_untouched and asker.direct_resolver()  # a signature covers every byte
        if query.flags & wire.OPCODE_MASK and not is_verbatim:
            raise NotAllowed("the rules keep it from the server that it wants to update")
        request = self.message if is_verbatim else shared_request(query, with_options=is_untouched)
        self.shared.resolver.ask(source, request, len(query.question), asker.client, partial(self.attempt, step))

    def _pass_on_if_direct(self, result: Result) -> None:
        addresses = () if isinstance(result, LookupFailed) else wire.record_addresses(result.message, result.answers)
        can_check = len(addresses) <= MAX_REAL_ADDRESSES
        if can_check and all(leaves_to_kernel(self.asker.group, locate(address)) for address in addresses):
            self._pass_on_direct(result)
        else:
            self._relay_instead(result)

    def _pass_on_direct(self, result: Result, *, may_repeat: bool = True) -> None:
        if self.query.edns_flags:
            self._note_targets(result)
        if self.query.record_type in FAMILY_OF_TYPE:
            self._pass_on(result, may_repeat=may_repeat)
        else:
            self._pass_on_screened(self._for_direct_name, result, may_repeat=may_repeat)

    def _pass_on_records(self, result: Result) -> None:
        """Pass on the reply to a query for anything but the addresses of a relayed name."""
        self._note_targets(result)
        if self.query.name and not isinstance(result, LookupFailed) and result.answers:
            self.site.report_answer(self.asker, self.name)
        self._pass_on_screened(self._for_relayed_name, result)

    def _admit(self, result: Result, *, pause: float = FIRST_PAUSE_SECONDS) -> None:
        """Pass a reply on once the kernel has its addresses. A resolver that the client chose could claim any."""
        if isinstance(result, LookupFailed):
            raise result
        answers = self.site.real_answers
        asker = self.asker
        name = self.name
        assert answers is not None
        is_trusted = not asker.chose_resolver(self.site.configured_resolver)
        elements = answers.needed_elements(asker, name, result)
        if elements and not is_trusted:
            self.asker = dataclasses.replace(asker, resolver=None)
            self._forward(self._admit)
            return
        try:
            is_direct = elements is not None and (not elements or answers.admit(name, elements, result))
        except BlockingIOError:
            if pause > TIMEOUT_SECONDS:
                raise
            again = partial(self._admit, pause=2 * pause)
            asyncio.get_running_loop().call_later(pause, self.attempt, again, result)
            return
        if is_trusted:
            answers.note_aliases(asker.group, name, result)
        if is_direct:
            self._pass_on_direct(result, may_repeat=False)
        else:
            self._relay_instead(result)

    def _relay_instead(self, result: Result) -> None:
        self._note_own_way(self.site.way(self.asker, self.name))
        if self.query.record_type not in FAMILY_OF_TYPE:
            self._pass_on_records(result)
            return
        answer = read_addresses(result)
        seconds = 0 if self.asker.group.admits else answer.expires - time.monotonic()  # the next one may be admitted
        self._reply_with_synthetic(seconds, answer.aliases)

    def _ask_directly(self, *, is_for_address: bool) -> None:
        if not is_for_address:
            self._forward(self._pass_on_records)
            return
        asker = self.asker
        name = self.name
        files = host_files()
        way = self.site.way(self.asker, self.name)
        self._note_own_way(way)
        if addresses := files.hosts.get(name):
            self._reply_as_found(NameAddresses(addresses, True, time.monotonic() + SHORT_TTL_SECONDS))
        elif self.site.direct.search or (files.needs_libc(name) and way is OWN_WAY):
            self._run_task(partial(self.site.direct.find, name, OWN_WAY), self._reply_as_found)
        else:
            source = choice.lookup_source(asker, way, int(time.monotonic()))
            done = partial(self.attempt, self._on_addresses)
            self.shared.resolver.ask_in_full(source, asker.client, wire.plain_request(self.query), done)

    def _note_own_way(self, way: WayOut) -> None:
        if way is not OWN_WAY:
            self.site.remember_resolver(self.asker, self.name)

    def _run_task(self, look_up: Callable[[str], Coroutine[Any, Any, T]], step: Callable[[T], None]) -> None:
        """Start a lookup of several queries, which gets the client, and pass its result to ``step``."""
        tasks = self.shared.tasks
        client = self.asker.client
        if len(tasks) >= MAX_WAITING_PER_CLIENT and list(tasks.values()).count(client) >= MAX_WAITING_PER_CLIENT:
            raise self.shared.resolver.refuse(client)
        task = asyncio.create_task(look_up(client))
        tasks[task] = client
        task.add_done_callback(partial(self._on_task_done, step))

    def _on_task_done(self, step: Callable[[T], None], task: asyncio.Task[T]) -> None:
        del self.shared.tasks[task]
        if not task.cancelled():
            self.attempt(lambda done: step(done.result()), task)

    def _on_addresses(self, result: Result) -> None:
        self._reply_as_found(read_addresses(result))

    def _ask_through_upstream(self, *, is_for_address: bool) -> None:
        asker = self.asker
        site = self.site
        query = self.query
        name = self.name
        try:
            upstream = site.upstream(self.decision)
        except UpstreamDown:
            if not is_for_address:
                raise
            self._reply_with_synthetic(0)
            return
        if upstream is None:
            self._ask_directly(is_for_address=is_for_address)
            return
        is_top_zone = query.record_type in KEY_TYPES and "." not in name
        is_hidden = upstream.hides(asker.group, name) and not is_top_zone
        if is_for_address and (is_hidden or name in host_files().hosts):
            self._reply_with_synthetic(TTL_SECONDS)
            return
        servers = choice.servers_for_query(asker, upstream.resolver, is_for_address, int(time.monotonic()))
        is_private_server = bool(servers) and choice.is_near(servers[0].host)
        if is_outside_dns(name) or (is_hidden and not is_private_server):
            self._reply_without_records(wire.NO_ERROR, TTL_SECONDS)
            return
        if is_for_address and servers == (asker.resolver,):
            site.remember_resolver(asker, name)
        request = wire.plain_request(query) if is_for_address else shared_request(query, with_options=False)
        done = partial(self.attempt, partial(self._on_upstream_result, upstream, is_for_address))
        way = site.way(asker, name)
        if is_for_address and self._name_before_search():
            route = site.through_upstream.route(upstream, servers, way)
            done = partial(self.attempt, partial(self._check_searched_name, route, done))
        site.through_upstream.ask(upstream, servers, way, asker.client, request, len(query.question), done)

    def _check_searched_name(self, route: ResolverRoute, done: Done, result: Result) -> None:
        """Pass a result to ``done``, unless it has fake IPs, which would end the client's search."""

        def reply(is_fake: bool) -> None:
            if is_fake:
                self._reply_unchecked(0)
            else:
                done(result)

        if isinstance(result, LookupFailed) or not (addresses := result.addresses()):
            done(result)
        else:
            self._run_task(lambda _: route.fake_pools.includes(addresses), reply)

    def _on_upstream_result(self, upstream: Upstream, is_for_address: bool, result: Result) -> None:
        if isinstance(result, LookupFailed) and self.site.has_replaced(upstream, self.decision):
            self._ask_through_upstream(is_for_address=is_for_address)
        elif isinstance(result, NotCarried):
            self.site.report_unchecked(upstream, str(result), loses_records=not is_for_address)
            self._reply_unchecked(RETRY_SECONDS if is_for_address else 0)
        elif not is_for_address:
            self._pass_on_records(result)
        elif isinstance(result, LookupFailed) and (isinstance(result, UpstreamDown) or is_forbidden(result)):
            # Only the connections that need this upstream then fail, and each is logged with the reason.
            self._reply_with_synthetic(0)
        else:
            answer = read_addresses(result)
            if not answer.exists and upstream.resolver is None:
                self.site.say_once("unknown name", UNKNOWN_NAME.format(self.name, upstream.address))
            self._reply_as_found(answer, is_direct=False)

    def _reply_unchecked(self, seconds: float) -> None:
        """Reply as if the name exists, unless that would end a search before the name that the program asked for."""
        wanted_name = self._name_before_search()
        if wanted_name is None:
            self._reply_with_synthetic(seconds)
            return
        self.site.names.write_note(f"searched {wanted_name}", b"1")  # it may end in a search domain itself
        self._reply_without_records(wire.NO_SUCH_NAME, 0)

    def _name_before_search(self) -> str | None:
        """Return the name that this host's search list seems to have extended to this one, if any."""
        group = self.asker.group
        name = self.name
        shorter = None if group.is_sandbox else host_files().name_tried_later(name)
        if shorter is None or self.site.names.read_note(f"searched {name}"):
            return None
        # A rule that is narrower than the search domain shows that the name is meant.
        any_in_domain = "*" + name.removeprefix(shorter)
        return shorter if group.listing(name) == group.listing(any_in_domain) else None

    def _reply_as_found(self, answer: NameAddresses, *, is_direct: bool = True) -> None:
        """Reply with a synthetic address only where the name has a real one."""
        addresses = answer.addresses
        seconds = answer.expires - time.monotonic()
        group = self.asker.group
        may_be_real = is_direct and addresses
        if may_be_real and group.is_local and all(Endpoint(address, 0).is_loopback for address in addresses):
            self.site.report_answer(self.asker, self.name)
            self._reply_with(LOOPBACK if group.is_sandbox else addresses, seconds, answer.aliases)
        elif may_be_real and self._bypasses_proxy(addresses):
            self.site.report_answer(self.asker, self.name)
            self._reply_with(addresses, seconds, answer.aliases)
        elif (self.query.record_type == wire.AAAA) in [":" in address for address in addresses]:
            self._reply_with_synthetic(seconds, answer.aliases)
        else:
            self._reply_without_records(wire.NO_ERROR if answer.exists else wire.NO_SUCH_NAME, seconds)
