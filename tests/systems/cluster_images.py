"""Images that only some checks need: earlier releases, and real servers. Each is built once."""

from __future__ import annotations

from pathlib import Path

from cluster_build import BASE, BUILD, CACHE, CHECKOUT, archive_path, build_image, run, save

RELEASE_COMMITS = {"0.2.0": "73ad2fac", "0.8.0": "e94b694a", "0.9.0": "cc806221"}
SERVERS = "localhost/servers:1"


def build_release(version: str) -> tuple[str, Path]:
    """Build a release's image from the repository's history, and return its name and that release's source."""
    image = f"localhost/meshnet:{version}"
    source = CACHE / f"release-{version}"
    if not archive_path(image).exists():
        source.mkdir(exist_ok=True)
        run("git", "-C", CHECKOUT, "archive", "-o", f"{source}.tar", RELEASE_COMMITS[version])
        run("tar", "-C", source, "-xf", f"{source}.tar")
        run(*BUILD, "-f", source / "scripts/Containerfile", "--build-arg", f"BASE={BASE}", "-t", image, source)
        save(image)
    return image, source


def build_servers() -> None:
    """Build an image with Debian's HAProxy and Redis. They are unpacked, so that no package starts a service."""
    if not archive_path(SERVERS).exists():
        recipe = f"""FROM {BASE}
RUN apt-get update && apt-get install -y --no-install-recommends --download-only haproxy redis-server \\
 && for package in /var/cache/apt/archives/*.deb; do dpkg-deb -x "$package" /; done \\
 && ldconfig && rm -rf /var/cache/apt /var/lib/apt/lists"""
        build_image(SERVERS, recipe)
