"""Build the disks of a guest: Debian's programs, a kernel with its modules, and this checkout."""

from __future__ import annotations

import fcntl
import hashlib
import lzma
import os
import shutil
import struct
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from tests.kernels.debian import Archive, host_suite, run, unpack
from tests.kernels.guests import PC

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.kernels.guests import Guest

HERE = Path(__file__).resolve().parent
CHECKOUT = HERE.parents[1]
CACHE = Path(os.environ.get("MESHNET_KERNELS") or "/var/cache/meshnet-tests/kernels")

PACKAGES = (
    "base-files", "base-passwd", "bash", "busybox-static", "conntrack", "coreutils", "curl", "dash", "diffutils",
    "findutils", "grep", "hostname", "iproute2", "ipset", "iptables", "kmod", "libc-bin", "libstdc++6", "mawk", "mount",
    "netbase", "nftables", "openssl", "procps", "python3", "sed", "util-linux",
)  # fmt: skip
SERVERS = (
    "bind9-dnsutils", "containernetworking-plugins", "dnsmasq-base", "go-mmproxy", "haproxy", "libnginx-mod-stream",
    "microsocks", "nginx-light", "redsocks", "tcpdump", "tinyproxy-bin",
)  # fmt: skip
"""Only for amd64, because the other guests run few tests."""
UNUSED_FILES = tuple(f"./usr/share/{name}" for name in ("doc", "info", "locale", "man", "perl", "perl5"))
UNUSED_MODULES = (
    "*/kernel/sound",
    *(f"*/kernel/drivers/{name}" for name in ("gpu", "iio", "infiniband", "media", "scsi", "staging", "usb")),
    *(f"*/kernel/drivers/net/{name}" for name in ("ethernet", "wireless")),
)
BOOT_MODULES = ("virtio_pci", "virtio_mmio", "virtio_blk", "9pnet_virtio", "9p", "crc32c_generic", "ext4")
ALTERNATIVES = {
    "usr/bin/awk": "mawk",
    "usr/bin/which": "which.debianutils",
    **{
        f"usr/sbin/{tool}{verb}": f"{tool}-nft{verb}"
        for tool in ("iptables", "ip6tables")
        for verb in ("", "-save", "-restore")
    },
}
FILES = {
    "etc/hosts": "127.0.0.1 localhost guest\n::1 localhost ip6-localhost\n",
    "etc/resolv.conf": "nameserver 192.0.2.53\n",
    "etc/nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\nprotocols: files\nservices: files\n",
}
PURE_PYTHON = ("hypothesis<6.140",)
"""For the other architectures, in place of the compiled package in .venv."""
NOT_COPIED = (".git", ".venv", ".*_cache", ".hypothesis", "*.pyc.*", "build", "dist")


def system(guest: Guest) -> Path:
    """Return the folder with ``root.img`` and ``busybox``."""
    packages = (*PACKAGES, *SERVERS) if guest.architecture == "amd64" else PACKAGES
    return _cached(
        f"debian-{host_suite()}-{guest.architecture}",
        (packages, ALTERNATIVES, FILES, *(() if guest.architecture == "amd64" else PURE_PYTHON)),
        lambda work, result: _build_system(work, result, guest.architecture, packages),
    )


def kernel(guest: Guest) -> Path:
    """Return the folder with ``kernel``, ``modules.img``, and the modules that find the disks in ``early``."""
    return _cached(
        f"linux-{guest.suite}-{guest.machine.architecture}",
        (BOOT_MODULES, UNUSED_MODULES),
        lambda work, result: _build_kernel(work, result, guest),
    )


def build_initrd(guest: Guest, work: Path) -> Path:
    tree = work / "initrd"
    shutil.copytree(kernel(guest) / "early", tree / "early")
    shutil.copy(system(guest) / "busybox", tree)
    shutil.copy(HERE / "initrd.sh", tree / "init")
    run("bash", "-c", "find . | cpio --create --format=newc --quiet >../initrd.cpio", cwd=tree)
    return work / "initrd.cpio"


def build_checkout(work: Path) -> list[Path]:
    """Return images of the working tree and of its .venv, as they are now."""
    tree = work / "checkout"
    shutil.copytree(CHECKOUT, tree, symlinks=True, ignore=shutil.ignore_patterns(*NOT_COPIED))
    (tree / ".venv").mkdir()
    return [_make_image(tree, work / "checkout.img"), _make_image(CHECKOUT / ".venv", work / "venv.img")]


def _cached(name: str, recipe: object, build: Callable[[Path, Path], None]) -> Path:
    """Return a folder of the cache. If this recipe has none yet, ``build`` fills it, with a scratch folder's help."""
    folder = CACHE / f"{name}-{hashlib.sha256(repr(recipe).encode()).hexdigest()[:8]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            print(f"kernels: building {folder}", file=sys.stderr, flush=True)
            with tempfile.TemporaryDirectory(dir=CACHE) as work:
                result = Path(work, "result")
                result.mkdir()
                build(Path(work), result)
                result.rename(folder)
    return folder


def _build_system(work: Path, result: Path, architecture: str, packages: tuple[str, ...]) -> None:
    root = work / "root"
    unpack(Archive(work / "apt", host_suite(), architecture).download(packages), root, UNUSED_FILES)
    # What the packages' scripts would do. They can't run here if the architecture is foreign.
    for name in ("passwd", "group"):
        shutil.copy(root / f"usr/share/base-passwd/{name}.master", root / "etc" / name)
    for link, target in ALTERNATIVES.items():
        (root / link).symlink_to(target)
    for path, text in FILES.items():
        (root / path).write_text(text)
    shutil.rmtree(root / "var/run", ignore_errors=True)
    (root / "var/run").symlink_to("/run")
    run(sys.executable, "-m", "compileall", "-q", "-j0", "-s", root, "-p", "/", *root.glob("usr/lib/python3.*"))
    if architecture != "amd64":
        run(sys.executable, "-m", "pip", "install", "--target", root / "opt/python", *PURE_PYTHON)
    shutil.copy(root / "usr/bin/busybox", result)
    _make_image(root, result / "root.img")


def _build_kernel(work: Path, result: Path, guest: Guest) -> None:
    root = work / "root"
    package = Archive(work / "apt", guest.suite, guest.machine.architecture).download_kernel(guest.machine.package)
    unpack([package], root, UNUSED_MODULES)
    (version,) = os.listdir(root / "lib/modules")
    run("depmod", "--basedir", root, version)
    image = (root / f"boot/vmlinuz-{version}").read_bytes()
    (result / "kernel").write_bytes(_decompress_pc_kernel(image) if guest.machine is PC else image)
    steps = run("modprobe", "--dirname", root, "--set-version", version, "--all", "--show-depends", *BOOT_MODULES)
    modules = dict.fromkeys(Path(line.split()[1]) for line in steps.splitlines() if line.startswith("insmod "))
    (result / "early").mkdir()
    for number, module in enumerate(modules):
        content = module.read_bytes()
        (result / f"early/{number:02}.ko").write_bytes(lzma.decompress(content) if module.suffix == ".xz" else content)
    _make_image(root / "usr/lib/modules", result / "modules.img")


def _decompress_pc_kernel(image: bytes) -> bytes:
    """Return the ELF file in a bzImage. QEMU boots it directly, which saves emulating the decompressor."""
    setup_sectors = image[0x1F1] + 1
    offset, length = struct.unpack_from("<II", image, 0x248)
    start = setup_sectors * 512 + offset
    payload = image[start : start + length - 4]  # the uncompressed size follows
    if payload.startswith(b"\xfd7zXZ"):
        return lzma.decompress(payload)
    return subprocess.run(["zstd", "--decompress"], input=payload, capture_output=True, check=True).stdout


def _make_image(tree: Path, image: Path) -> Path:
    """Write a sparse ext4 image of a folder, without the features that Linux 5.10 lacks."""
    run("mkfs.ext4", "-q", "-O", "^has_journal,^metadata_csum,^orphan_file", "-d", tree, image, "3G")
    return image
