"""What a made-up client's connection proves."""

from dataclasses import replace
from types import SimpleNamespace

from meshnet.core.rules.packet import SYN
from meshnet.probe.connect.answers import Answer, Opening
from meshnet.probe.connect.control import Control
from meshnet.probe.connect.onward import Onward
from meshnet.probe.connect.outbound_verdict import CallEvidence, OutboundFacts, QueryEvidence, judge_call, judge_query
from meshnet.probe.connect.request import ProxyFacts
from meshnet.probe.connect.verdict import Verdicts
from meshnet.probe.connect.visit import Evidence
from meshnet.probe.stage_results import Cause
from tests.unit.probe.layouts import spec
from tests.unit.probe.scenes import (
    APPLICATION,
    CLOSED,
    FLOW,
    GREETING,
    LOCALHOST,
    OUTBOUND,
    PASSTHROUGH,
    POD,
    REMOTE,
    REQUEST,
    SETTINGS,
    SILENCE,
    TLS,
    WEB,
    assert_verdict,
    http,
    scene,
    segment,
)

SPEC = spec("families: [ipv4]")
HIDING = spec("families: [ipv4]\ninbound: {mode: redirect, originalSource: false}")
GET = REQUEST.first_bytes(Opening.HTTP)
OK = http(200)
HEADER = b"PROXY TCP4 "
DEFECTS = {4: Cause("it is broken", "mend it")}
ADMIN = replace(APPLICATION, port=9000, process=replace(WEB, pid=21, name="admin"))
ON_LOCALHOST = replace(REQUEST, listeners=(replace(APPLICATION, address=LOCALHOST),))
NOBODY = replace(REQUEST, listeners=())
EXCLUDED = replace(REQUEST, is_intercepted=False)
HEALTH = replace(REQUEST, path="/ok")


def relayed(answer, source=REMOTE, port=8080, is_accepted=True, sent=GET, **fields):
    """The proxy has passed the request on, and the answer back."""
    fields = {"is_established": True, "request": sent, "response": answer.data} | fields
    onward = Onward(segment((source, 1), (POD, port), SYN), **fields)
    return Evidence(sent=sent, answer=answer, onward=onward, source=source, is_accepted=is_accepted)


def hidden(answer, **fields):
    return relayed(answer, PASSTHROUGH, **fields)


def verdicts(direct=OK, opening=Opening.HTTP, *, request=REQUEST, spec=SPEC, is_echo=False, pod=None, **proxy):
    control = Control(opening, direct, is_echo=is_echo)
    return Verdicts(spec, pod or scene(APPLICATION, ADMIN), request, ProxyFacts(frozenset(), **proxy), control)


WAITING = verdicts(GREETING, Opening.WAIT)
SLOW = verdicts(SILENCE, Opening.IF_NEEDED)
IN_HTTP2 = verdicts(opening=Opening.HTTP2_REQUEST)

INBOUND_CASES = [
    (verdicts(), relayed(http(200)), "passed|fix: none"),
    (verdicts(http(404)), relayed(http(404)), "passed"),
    (verdicts(http(500)), relayed(http(500)), "passed"),
    (verdicts(http(400)), relayed(http(200), request=HEADER), "passed"),
    (verdicts(CLOSED), relayed(CLOSED), "passed"),
    (verdicts(None), relayed(http(200)), "passed"),
    (verdicts(None), relayed(CLOSED), "skipped|no direct connection"),
    (verdicts(None), relayed(http(503), response=b""), "failed|the client gets HTTP 503 fix"),
    (verdicts(), relayed(http(400), request=HEADER), "failed|HTTP 400, but a direct connection gets HTTP 200|no PROXY"),
    (verdicts(CLOSED), relayed(http(503), response=b""), "failed|fix: none"),
    (verdicts(TLS), relayed(http(503), response=b"x"), "failed|as TCP"),
    (verdicts(), relayed(http(403)), "skipped|answers HTTP 403 to the made-up"),
    (verdicts(spec=HIDING), hidden(http(403), request=b"GET other"), "skipped"),
    (verdicts(spec=HIDING), hidden(http(403)), "failed"),
    (verdicts(), relayed(http(404)), "skipped|itself gives"),
    (verdicts(), relayed(CLOSED, is_closed_by_server=True), "skipped|itself gives"),
    (verdicts(), relayed(CLOSED), "failed"),
    (verdicts(), relayed(SILENCE, is_closed_by_server=True), "failed"),
    (verdicts(), relayed(http(404), response=http(200).data), "failed"),
    (verdicts(), relayed(CLOSED, response=http(200).data, is_reset_by_server=True), "passed"),
    # A slow or silent control excuses no closed connection.
    (SLOW, relayed(SILENCE), "passed"),
    (SLOW, relayed(CLOSED, request=HEADER, is_closed_by_server=True), "failed|PROXY header"),
    (SLOW, relayed(http(400), request=HEADER), "failed"),
    (SLOW, relayed(GREETING.plus(b""), request=HEADER), "skipped|silent"),
    (SLOW, relayed(CLOSED, is_closed_by_server=True), "skipped"),
    # Bytes that the proxy adds.
    (WAITING, relayed(GREETING, request=HEADER), "passed"),
    (WAITING, relayed(GREETING.plus(b""), request=HEADER), "failed"),
    (WAITING, relayed(GREETING.plus(b"500 what\n"), request=HEADER), "failed"),
    (WAITING, relayed(GREETING.plus(b"")), "passed"),
    (verdicts(GREETING.plus(b""), Opening.WAIT), relayed(GREETING.plus(b""), request=HEADER), "passed"),
    (verdicts(Answer(GET), is_echo=True), relayed(Answer(HEADER), request=HEADER), "failed"),
    (verdicts(Answer(GET), is_echo=True), relayed(Answer(GET), request=HEADER), "passed"),
    # HTTP/2.
    (IN_HTTP2, replace(relayed(http(503), response=b""), is_downgraded=True), "failed|--http2 8080"),
    (IN_HTTP2, replace(relayed(http(200)), is_downgraded=True), "passed|--http2 8080"),
    (IN_HTTP2, Evidence(answer=SETTINGS), "failed"),
    (verdicts(SETTINGS, Opening.HTTP2), Evidence(answer=SETTINGS), "skipped|HTTP/2 itself"),
    # The way to the application.
    (verdicts(), Evidence(TimeoutError()), "failed|SYN gets no answer"),
    (verdicts(pod=scene(proxy_sockets=(OUTBOUND,))), Evidence(TimeoutError()), "failed|no proxy listens|start the"),
    (verdicts(), Evidence(ConnectionRefusedError(111, "refused")), "failed|(refused) fix"),
    (verdicts(request=EXCLUDED), Evidence(ConnectionRefusedError()), "failed|listens on *:8080"),
    (verdicts(), Evidence(answer=http(200), is_direct=True), "failed|directly"),
    (verdicts(request=EXCLUDED), Evidence(answer=http(200), is_direct=True), "passed"),
    (verdicts(request=EXCLUDED), Evidence(answer=http(404), is_direct=True), "skipped"),
    (verdicts(request=EXCLUDED), Evidence(), "failed|does not accept"),
    (verdicts(), hidden(http(200)), "failed|saw 127.0.0.6 instead|originalSource: false"),
    (verdicts(spec=HIDING), hidden(http(200)), "passed"),
    (verdicts(), relayed(SILENCE, port=15006), "failed|back to the proxy"),
    (verdicts(), relayed(SILENCE, POD), "failed|back to the proxy"),
    (verdicts(spec=HIDING), relayed(http(200), POD), "passed"),
    (verdicts(), relayed(http(200), port=9000), "failed|to admin|connect to port 8080"),
    (verdicts(), relayed(http(302), port=9000), "skipped|to admin"),
    (verdicts(None), relayed(http(200), port=9000), "passed"),
    (verdicts(), relayed(CLOSED, port=81, is_refused=True), "failed|refused|connect to port 8080"),
    (verdicts(), relayed(CLOSED, is_refused=True), "failed|refused|fix: none"),
    (verdicts(request=ON_LOCALHOST), relayed(CLOSED, is_refused=True), "failed|listen on 10.0.0.2:8080"),
    (verdicts(), relayed(SILENCE, is_established=False), "failed|gets no reply fix"),
    (verdicts(request=NOBODY), relayed(SILENCE, is_established=False), "failed|no application listens"),
    (verdicts(), relayed(CLOSED, is_accepted=False, is_abandoned=True), "failed|does not relay"),
    (verdicts(), relayed(SILENCE, is_accepted=False), "failed|does not take|fix: none"),
    (SLOW, relayed(SILENCE, is_accepted=False), "failed|does not take|restart"),
    (verdicts(TLS, Opening.TLS), relayed(TLS), "passed"),
    (verdicts(), relayed(TLS, response=b""), "skipped|demands TLS"),
    # The proxy keeps the connection.
    (verdicts(), Evidence(), "failed|does not pass it on"),
    (verdicts(GREETING, Opening.WAIT, fix_for_waiting="hurry"), Evidence(), "failed|speaks first|hurry"),
    (verdicts(GREETING, Opening.WAIT, waits_for_mutual_tls=True), Evidence(), "skipped"),
    (verdicts(), Evidence(answer=CLOSED), "failed|closes|fix: none"),
    (verdicts(has_policy=True), Evidence(answer=CLOSED), "skipped"),
    (verdicts(has_policy=True, defects=DEFECTS), Evidence(answer=CLOSED), "failed|broken|mend"),
    (verdicts(), Evidence(answer=http(403)), "skipped|policy"),
    (verdicts(request=NOBODY), Evidence(answer=http(403)), "failed|no application"),
    (verdicts(), Evidence(answer=http(404)), "failed|answers itself"),
    (verdicts(None), Evidence(answer=http(503)), "failed|answers itself"),
    (verdicts(), Evidence(answer=http(200)), "skipped|not seen"),
    (verdicts(None, request=NOBODY), Evidence(answer=http(404)), "failed|no application"),
    (verdicts(None, request=NOBODY), Evidence(answer=http(200)), "skipped"),
    (verdicts(), Evidence(answer=GREETING), "failed"),
    (verdicts(has_policy=True), Evidence(answer=GREETING), "skipped"),
    (WAITING, Evidence(answer=GREETING), "skipped"),
]


def test_one_client():
    for judge, evidence, expected in INBOUND_CASES:
        assert_verdict(judge.judge(evidence), expected)


def test_a_result_has_both_answers():
    result = verdicts(http(204), request=HEALTH).judge(relayed(http(200)))
    assert (
        str(result) == "203.0.113.16 > 10.0.0.2:8080/ok: the application saw 203.0.113.16, and the client got HTTP 200"
    )
    assert (result.direct_answer, result.kind) == ("HTTP 204", "inbound-proxy")
    assert SLOW.judge(relayed(SILENCE)).answer == ""


def test_the_clients_of_a_port_together():
    refused = Evidence(answer=CLOSED)
    for judge, clients, expected in [
        (verdicts(), [refused, relayed(http(200))], ["skipped|policy", "passed"]),
        (verdicts(is_known=True), [refused, relayed(http(200))], ["failed", "passed"]),
        (verdicts(), [refused, refused], ["failed", "failed"]),
        (verdicts(request=HEALTH), [relayed(http(302))], ["passed"]),
        (verdicts(request=HEALTH), [relayed(http(403)), relayed(http(200))], ["skipped", "passed"]),
        (verdicts(request=HEALTH), [Evidence(answer=http(403))], ["failed|GET /ok gets HTTP 403: the proxy answers"]),
        (verdicts(request=HEALTH, has_policy=True), [refused], ["failed|policy"]),
        (verdicts(request=HEALTH), [relayed(CLOSED, is_closed_by_server=True)], ["failed|GET /ok"]),
        (verdicts(http(404), request=HEALTH), [relayed(http(404))], ["failed|also without the proxy|repair"]),
        (verdicts(http(500), request=HEALTH), [relayed(http(404))], ["failed|gets HTTP 404 fix"]),
        (verdicts(CLOSED, request=HEALTH), [relayed(CLOSED)], ["failed|a closed connection from the application"]),
        (verdicts(TLS, Opening.TLS, request=HEALTH), [relayed(TLS)], ["skipped|was not sent"]),
        (verdicts(request=HEALTH), [Evidence(answer=TLS)], ["skipped|demands TLS"]),
        (verdicts(http(403), request=HEALTH), [Evidence(answer=TLS)], ["skipped"]),
        (verdicts(http(400), request=HEALTH), [Evidence(answer=TLS)], ["skipped"]),
        (verdicts(http(500), request=HEALTH), [Evidence(answer=TLS)], ["failed|HTTP 500 from the application"]),
    ]:
        results = judge.weigh([(judge.judge(evidence), evidence) for evidence in clients])
        for result, verdict in zip(results, expected, strict=True):
            assert_verdict(result, verdict)


def test_a_made_up_server():
    def entry(reply_port):
        return (SimpleNamespace(reply_port=reply_port),)

    unknown, plain = OutboundFacts(), OutboundFacts(relays_anything=True)
    for evidence, facts, expected in [
        (CallEvidence(request=Answer(GET), is_answered=True), plain, "passed"),
        (CallEvidence(error=TimeoutError()), plain, "failed|cannot connect to the proxy's port 15001"),
        (CallEvidence(request=Answer(GET), is_answered=True, is_direct=True), plain, "failed|directly"),
        (CallEvidence(request=Answer(HEADER), is_answered=True), plain, "failed|PROXY header"),
        (CallEvidence(request=Answer(HEADER), is_answered=True), unknown, "passed"),
        (CallEvidence(request=TLS), unknown, "skipped|another protocol"),
        (CallEvidence(request=Answer(GET)), unknown, "failed|the server answers"),
        (CallEvidence(has_looped=True), unknown, "failed|back to the proxy|fix: none"),
        (CallEvidence(onward=entry(15001)), unknown, "failed|back to the proxy|`sidecar`"),
        (CallEvidence(onward=entry(443)), unknown, "failed|connects onward"),
        (CallEvidence(onward=entry(443), is_held=True), plain, "skipped|cannot be led"),
        (CallEvidence(answer=CLOSED), OutboundFacts(defects=DEFECTS), "failed|broken|mend"),
        (CallEvidence(), unknown, "failed|does not pass it on"),
        (CallEvidence(has_other_servers=True), unknown, "skipped"),
        (CallEvidence(answer=CLOSED), plain, "failed|refuses nothing"),
        (CallEvidence(answer=CLOSED), unknown, "skipped|policy"),
    ]:
        assert_verdict(judge_call(4, evidence, facts, 15001), expected)


def test_a_made_up_resolver():
    own, onward = [segment((REMOTE, 5000), (POD, 53))], [segment((REMOTE, 5001), (POD, 53))]
    for evidence, expected in [
        (QueryEvidence(own, 0), "failed|directly"),
        (QueryEvidence([], has_looped=True), "failed|back to the DNS proxy|`sidecar`"),
        (QueryEvidence([], is_refused=True), "failed|port 15053 is refused"),
        (QueryEvidence([], is_held=True, is_sent_on=True), "skipped|cannot be led"),
        (QueryEvidence([], 2, is_sent_on=True), "failed|no resolver gets it"),
        (QueryEvidence([], 5, is_sent_on=True), "skipped|REFUSED"),
        (QueryEvidence([], 2), "skipped|SERVFAIL"),
        (QueryEvidence(onward, is_sent_on=True), "failed|gets no reply"),
        (QueryEvidence([]), "failed|neither"),
    ]:
        assert_verdict(judge_query(FLOW, evidence, 5000, 15053), expected)
    for evidence, ending in [
        (QueryEvidence(onward, 0), "an answer from a stand-in for the resolver"),
        (QueryEvidence([], 3), "NXDOMAIN from the DNS proxy itself"),
    ]:
        result = judge_query(FLOW, evidence, 5000, 15053)
        assert result.status == "passed" and str(result).endswith(ending)
