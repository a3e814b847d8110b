"""Builds a Kubernetes 1.20 node from Debian 12's packages and sources.

Each part is built once and stored in CACHE. Downloads use the host's apt and pip settings.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from fresh import apt_sources, copy_settings

CHECKOUT = Path(__file__).resolve().parents[2]
FILES = Path(__file__).with_name("cluster")
CACHE = Path(os.environ.get("MESHNET_CLUSTER") or "/var/tmp/meshnet-cluster")
NODE = CACHE / "node"
"""The node's file system."""

TOOLS = {
    "debootstrap": "debootstrap",
    "podman": "podman",
    "openssl": "openssl",
    "gcc": "gcc",
    "dpkg-source": "dpkg-dev",
}
PACKAGES = (
    "iptables,iproute2,runc,containerd,containernetworking-plugins,etcd-server,kubernetes-client,conntrack,kmod,socat,"
    "ebtables,ethtool,procps"
)
COMPONENTS = ("kube-apiserver", "kube-controller-manager", "kube-proxy", "kube-scheduler", "kubelet")

USERS = {
    "admin": ("admin", "system:masters"),
    "controllers": ("system:kube-controller-manager", ""),
    "scheduler": ("system:kube-scheduler", ""),
    "proxy": ("system:kube-proxy", ""),
    "node": ("system:node:node1", "system:nodes"),
}
"""Maps each kubeconfig name to (user, group)."""

ADDRESSES = "subjectAltName=DNS:kubernetes.default.svc,IP:127.0.0.1,IP:10.77.0.2,IP:10.96.0.1"


def build() -> None:
    """Build the node's file system, unless it is cached."""
    if not Path("/sys/fs/cgroup/cpuset").is_dir():
        print("cluster: Kubernetes 1.20 needs cgroup v1 in /sys/fs/cgroup", file=sys.stderr)
        raise SystemExit(4)
    missing = [package for tool, package in TOOLS.items() if not shutil.which(tool)]
    if missing:
        run("apt-get", "install", "-y", "-qq", "--no-install-recommends", *missing)
    program = CACHE / "bin" / "kubernetes"
    if not program.exists():
        compile_kubernetes(program)
    if not NODE.exists():
        staging_dir = CACHE / "node.new"
        debootstrap(staging_dir, PACKAGES)
        shutil.copytree(staging_dir / "usr/lib/cni", staging_dir / "opt/cni/bin")
        for component in COMPONENTS:
            (staging_dir / "usr/local/bin" / component).symlink_to("kubernetes")
        shutil.copy(program, staging_dir / "usr/local/bin")
        for name in ("old", "switches", "proc2", "etc/k8s", "etc/cni/net.d", "root/.kube"):
            (staging_dir / name).mkdir(parents=True, exist_ok=True)
        write_credentials(staging_dir / "etc/k8s")
        shutil.copy(staging_dir / "etc/k8s/admin.conf", staging_dir / "root/.kube/config")
        staging_dir.rename(NODE)
    shutil.copy(FILES / "boot.sh", NODE)
    shutil.copy(FILES / "kubelet.yaml", NODE / "etc/k8s")
    (NODE / "etc/containerd").mkdir(exist_ok=True)
    shutil.copy(FILES / "containerd.toml", NODE / "etc/containerd/config.toml")


def run(*argv: str | Path, **options: object) -> None:
    """Run a command and log its output. If it fails, print the end of the log and exit."""
    log = CACHE / "build.log"
    with log.open("a") as output:
        result = subprocess.run(argv, stdout=output, stderr=output, stdin=subprocess.DEVNULL, check=False, **options)
    if result.returncode:
        print("\n".join(log.read_text(errors="replace").splitlines()[-20:]), file=sys.stderr)
        sys.exit(f"cluster: {Path(argv[0]).name} failed, see {log}")


def print_progress(text: str) -> None:
    print(f"cluster: {text}", file=sys.stderr, flush=True)


def debootstrap(root: Path, packages: str) -> None:
    print_progress(f"debootstrap {root.name}")
    shutil.rmtree(root, ignore_errors=True)
    mirror = [source.split()[1] for source in apt_sources("bookworm")[:1]]
    run("debootstrap", "--variant=minbase", f"--include={packages}", "bookworm", root, *mirror)


def compile_kubernetes(program: Path) -> None:
    """Compile all Kubernetes components into one binary, using Debian 12's Go compiler."""
    print_progress("compile Kubernetes: 5 minutes on an idle machine with two cores")
    apt, go = CACHE / "apt", CACHE / "go"
    download_sources(apt)
    source = go / "src/k8s.io/kubernetes"
    if not source.exists():
        source.parent.mkdir(parents=True, exist_ok=True)
        run("tar", "xzf", *apt.glob("kubernetes_*.orig.tar.gz"), "-C", source.parent)
        next(source.parent.glob("kubernetes-*")).rename(source)
    for package in apt.glob("golang-*.deb"):
        run("dpkg-deb", "-x", package, CACHE / "go119")
    # Debian's Go looks for its sources beside itself, under ../../share.
    root = CACHE / "go119/usr/lib/go-1.19"
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GO")}
    environment |= {"GOROOT": str(root), "GOPATH": str(go), "GOCACHE": str(CACHE / "gocache"), "GO111MODULE": "off"}
    environment["CGO_ENABLED"] = "0"
    compiler = ("nice", root / "bin/go", "build")
    generate_openapi(source, compiler, environment)
    (source / "cmd/all").mkdir(exist_ok=True)
    shutil.copy(FILES / "main.go", source / "cmd/all")
    version = "k8s.io/kubernetes/vendor/k8s.io/component-base/version"
    flags = f"-s -w -X {version}.gitVersion=v1.20.2 -X {version}.gitMajor=1 -X {version}.gitMinor=20"
    tags = "providerless,dockerless"
    program.parent.mkdir(exist_ok=True)
    target = program.with_suffix(".new")
    run(
        *compiler, "-tags", tags, "-trimpath", "-ldflags", flags, "-o", target, "./cmd/all", cwd=source, env=environment
    )
    target.rename(program)
    for directory in (apt, go, CACHE / "go119", CACHE / "gocache"):
        shutil.rmtree(directory)


def download_sources(apt: Path) -> None:
    """Download the Kubernetes sources and Go. Uses separate apt lists, since the host may have no deb-src entries."""
    for name in ("lists/partial", "cache/archives/partial"):
        (apt / name).mkdir(parents=True, exist_ok=True)
    keys = "[signed-by=/usr/share/keyrings/debian-archive-keyring.gpg]"
    binaries = [line.replace("deb ", f"deb {keys} ", 1) for line in apt_sources("bookworm")]
    sources = [line.replace("deb ", "deb-src ", 1) for line in binaries]
    (apt / "sources.list").write_text("\n".join([*binaries, *sources, ""]))
    settings = {
        "Dir::Etc::sourcelist": apt / "sources.list",
        "Dir::Etc::sourceparts": "/dev/null",
        "Dir::State::lists": apt / "lists",
        "Dir::Cache": apt / "cache",
        "APT::Sandbox::User": "root",
    }
    (apt / "conf").write_text("".join(f'{name} "{value}";\n' for name, value in settings.items()))
    environment = os.environ | {"APT_CONFIG": str(apt / "conf")}
    run("apt-get", "update", cwd=apt, env=environment)
    run("apt-get", "source", "--download-only", "kubernetes", cwd=apt, env=environment)
    run("apt-get", "download", "golang-1.19-go", "golang-1.19-src", cwd=apt, env=environment)


def generate_openapi(source: Path, compiler: tuple[str | Path, ...], environment: dict[str, str]) -> None:
    """Generate the API's OpenAPI description, which the source archive lacks."""
    generator = CACHE / "bin/openapi-gen"
    generator.parent.mkdir(exist_ok=True)
    run(*compiler, "-o", generator, "./vendor/k8s.io/kube-openapi/cmd/openapi-gen", cwd=source, env=environment)
    excluded = re.compile(r"_test\.go|/testdata/|sample-|/code-generator/|zz_gen")
    packages = set()
    for directory in ("staging/src/k8s.io", "pkg", "cmd"):
        for path in (source / directory).rglob("*.go"):
            name = str(path.relative_to(source))
            if not excluded.search(name) and b"+k8s:openapi-gen=" in path.read_bytes():
                package = str(Path(name).parent)
                staged = package.removeprefix("staging/src/")
                packages.add(f"k8s.io/kubernetes/{f'vendor/{staged}' if staged != package else package}")
    options = ["-O", "zz_generated.openapi", "--go-header-file", "hack/boilerplate/boilerplate.generatego.txt"]
    options += [
        "--output-base",
        str(CACHE / "go/src"),
        "-p",
        "k8s.io/kubernetes/pkg/generated/openapi",
        "-r",
        "/dev/null",
    ]
    run(generator, *options, "-i", ",".join(sorted(packages)), cwd=source, env=environment)


def write_credentials(directory: Path) -> None:
    """Write a CA, the certificates signed by it, and a kubeconfig for each entry in USERS."""
    authority = ("-x509", "-subj", "/CN=ca", "-addext", "keyUsage=critical,keyCertSign,cRLSign")
    key = ("openssl", "req", "-newkey", "rsa:2048", "-nodes", "-days", "3650")
    run(*key, *authority, "-keyout", "ca.key", "-out", "ca.crt", cwd=directory)
    (directory / "addresses").write_text(ADDRESSES)
    for name, subject in (("apiserver", "/CN=apiserver"), ("admin", "/O=system:masters/CN=admin")):
        run(*key[:-2], "-subj", subject, "-keyout", f"{name}.key", "-out", "request", cwd=directory)
        sign = ("openssl", "x509", "-req", "-CA", "ca.crt", "-CAkey", "ca.key", "-CAcreateserial", "-days", "3650")
        run(*sign, "-in", "request", "-out", f"{name}.crt", "-extfile", "addresses", cwd=directory)
    run("openssl", "genrsa", "-out", "accounts.key", "2048", cwd=directory)
    tokens = []
    for number, (name, (user, group)) in enumerate(USERS.items()):
        tokens.append(f"token-{name},{user},{number}" + (f",{group}" if group else ""))
        (directory / f"{name}.conf").write_text(KUBECONFIG.format(token=f"token-{name}"))
    (directory / "tokens.csv").write_text("\n".join([*tokens, ""]))


KUBECONFIG = """\
apiVersion: v1
kind: Config
clusters:
- name: node
  cluster: {{server: "https://10.77.0.2:6443", certificate-authority: /etc/k8s/ca.crt}}
users:
- name: user
  user: {{token: {token}}}
contexts:
- name: context
  context: {{cluster: node, user: user}}
current-context: context
"""


PODMAN = (
    "podman",
    "--root",
    str(CACHE / "podman"),
    "--runroot",
    str(CACHE / "podman-run"),
    "--cgroup-manager=cgroupfs",
)
BUILD = (*PODMAN, "build", "--isolation=chroot", "--network=host")
CONTEXT = CACHE / "context"


def build_images(*names: str) -> None:
    """Build this checkout's image once per name. Each image's plugin has a different digest, as after an upgrade."""
    base = CACHE / "base"
    if not base.exists():
        staging_dir = CACHE / "base.new"
        debootstrap(staging_dir, "ca-certificates")
        copy_settings(staging_dir, "12")
        run("sh", "-c", f"tar -C {staging_dir} -c . | {' '.join(PODMAN)} import - localhost/debian:12")
        staging_dir.rename(base)
    CONTEXT.mkdir(exist_ok=True)
    run("gcc", "-static", "-Os", "-o", CONTEXT / "pause", FILES / "pause.c")
    build_image("localhost/pause:1", 'FROM scratch\nCOPY pause /pause\nENTRYPOINT ["/pause"]\n')
    print_progress("build the image of this checkout")
    recipe = ("-f", CHECKOUT / "scripts/Containerfile", "--build-arg", "BASE=localhost/debian:12")
    run(*BUILD, *recipe, "-t", "localhost/checkout", CHECKOUT)
    for name in names:
        build_image(name, f"FROM localhost/checkout\nRUN echo {name} >/opt/meshnet/meshnet-cni/name\n")


def build_image(name: str, recipe: str) -> None:
    (CONTEXT / "Containerfile").write_text(recipe)
    run(*BUILD, "-t", name, "-f", CONTEXT / "Containerfile", CONTEXT)
    archive = archive_path(name)
    archive.parent.mkdir(exist_ok=True)
    archive.unlink(missing_ok=True)
    run(*PODMAN, "save", "--format", "docker-archive", "-o", archive, name)


def archive_path(image: str) -> Path:
    """Return the file that `ctr images import` reads."""
    return CACHE / "images" / f"{re.sub('[/:]', '_', image)}.tar"
