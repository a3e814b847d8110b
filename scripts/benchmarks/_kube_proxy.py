"""Add Services to the recorded rules of a real node. Each has two endpoints, and every tenth a NodePort."""

from collections.abc import Iterator
from pathlib import Path

RECORDED = Path(__file__).resolve().parents[2] / "tests/data/kube-proxy"


def cluster_ip(number: int) -> str:
    return f"10.96.{1 + number // 250}.{1 + number % 250}"


def endpoints(number: int) -> list[str]:
    return [f"10.244.{block + number // 250}.{2 + number % 250}" for block in (10, 110)]


def iptables(count: int) -> str:
    rules = sorted((rule for number in range(count) for rule in _iptables_service(number)), key=lambda rule: rule[0])
    chains = sorted({chain for chain, _ in rules} - {"KUBE-SERVICES", "KUBE-NODEPORTS"})
    lines = [*(f":{chain} - [0:0]\n" for chain in chains), *(f"-A {chain} {rule}\n" for chain, rule in rules)]
    recorded = (RECORDED / "iptables/node1.iptables-save").read_text()
    return recorded.replace("-A PREROUTING", "".join(lines) + "-A PREROUTING", 1)


def _iptables_service(number: int) -> Iterator[tuple[str, str]]:
    service, external = f"KUBE-SVC-{number:016X}", f"KUBE-EXT-{number:016X}"
    comment = f'-m comment --comment "default/web-{number}'
    match = f'-d {cluster_ip(number)}/32 -p tcp {comment} cluster IP" -m tcp --dport 80'
    yield "KUBE-SERVICES", f"{match} -j {service}"
    yield service, f"! -s 10.244.0.0/16 {match} -j KUBE-MARK-MASQ"
    for index, pod in enumerate(endpoints(number)):
        endpoint = f"KUBE-SEP-{number:015X}{index}"
        share = "" if index else " -m statistic --mode random --probability 0.50000000000"
        yield service, f'{comment} -> {pod}:8080"{share} -j {endpoint}'
        yield endpoint, f'-s {pod}/32 {comment}" -j KUBE-MARK-MASQ'
        yield endpoint, f'-p tcp {comment}" -m tcp -j DNAT --to-destination {pod}:8080'
    if number % 10 == 0:
        yield "KUBE-NODEPORTS", f'-p tcp {comment}" -m tcp --dport {31000 + number // 10} -j {external}'
        yield external, f'{comment} external destinations" -j KUBE-MARK-MASQ'
        yield external, f"-j {service}"


def nftables(count: int) -> str:
    text = (RECORDED / "nftables/node1.kube-proxy-table.nft").read_text()
    elements_before = {
        "10.96.0.1,": map(cluster_ip, range(count)),
        "10.96.0.100 .": (f"{cluster_ip(n)} . tcp . 80 : goto service-{_name(n)}" for n in range(count)),
        "tcp . 30080": (f"tcp . {31000 + n // 10} : goto external-{_name(n)}" for n in range(0, count, 10)),
    }
    for first, elements in elements_before.items():
        text = text.replace(first, ",\n\t\t\t     ".join((*elements, first)), 1)
    chains = (
        f"\n\tchain {name} {{\n\t\t{first}\n\t\t{second}\n\t}}\n"
        for number in range(count)
        for name, first, second in _nft_service(number)
    )
    return text.removesuffix("}\n") + "".join(chains) + "}\n"


def _name(number: int) -> str:
    return f"{number:08X}-default/web-{number}/tcp/"


def _nft_service(number: int) -> Iterator[tuple[str, str, str]]:
    name, masquerade = _name(number), "jump mark-for-masquerade"
    choices = []
    for index, pod in enumerate(endpoints(number)):
        endpoint = f"endpoint-{name}__{pod}/8080"
        choices.append(f"{index} : goto {endpoint}")
        yield endpoint, f"ip saddr {pod} {masquerade}", f"meta l4proto tcp dnat to {pod}:8080"
    from_outside = f"ip daddr {cluster_ip(number)} ip saddr != 10.244.0.0/16 {masquerade}"
    yield f"service-{name}", from_outside, f"numgen random mod 2 vmap {{ {', '.join(choices)} }}"
    if number % 10 == 0:
        yield f"external-{name}", masquerade, f"goto service-{name}"
