"""Fills the directory that every machine sees as /opt: programs, configuration files and images."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import guide
import images
from machines import ADDRESSES

FILES = Path(__file__).resolve().parent / "machine"
# The packages are unpacked, not installed, so that no daemon starts on the host. They must be those of Debian 12,
# because containerd 2 lacks the setting disable_cgroup. On another system, put the packages into PACKAGES.
PACKAGES = FILES.parents[2] / "target/releases/runtime"
RUNTIME_PACKAGES = ["containerd", "runc", "containernetworking-plugins"]
# Before an upgrade, kubeadm runs the pause image with -v, and expects it to exit.
PAUSE = b'#!/bin/sh\n[ "$1" = -v ] || exec sleep infinity\n'


def given(variable: str) -> Path:
    return Path(os.environ.get(variable) or sys.exit(f"set {variable}; see --help")).resolve(strict=True)


def output(*command: str | Path, cwd: Path | None = None) -> str:
    return subprocess.run(command, cwd=cwd, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def install(opt: Path) -> None:
    kube = given("KUBE_BIN")
    version = output(kube / "kubeadm", "version", "-o", "short")
    shutil.copytree(FILES, opt)
    config = opt / "kubeadm.yaml"
    config.write_text(config.read_text().replace("KUBERNETES_VERSION", version))
    hosts = ADDRESSES | {"localhost": "127.0.0.1", "s3.example": ADDRESSES["admin"]}
    (opt / "hosts").write_text("".join(f"{address} {name}\n" for name, address in hosts.items()))

    # Copies, because the machines' user may be unable to reach the originals.
    programs = {name: kube / name for name in ("kubeadm", "kubelet", "kubectl")}
    for name, program in (programs | {"kelson": given("KELSON_BIN"), "weed": given("WEED_BIN")}).items():
        shutil.copy(program, opt / name)
    if not any(PACKAGES.glob("*.deb")):
        PACKAGES.mkdir(parents=True, exist_ok=True)
        output("apt-get", "-qq", "-o", "APT::Sandbox::User=root", "download", *RUNTIME_PACKAGES, cwd=PACKAGES)
    for package in PACKAGES.glob("*.deb"):
        output("dpkg", "--extract", package, opt / "runtime")

    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s3.example"
    request += " -addext subjectAltName=DNS:s3.example -addext basicConstraints=CA:FALSE"
    output("openssl", *request.split(), "-keyout", opt / "s3.key", "-out", opt / "s3.crt")
    (opt / "s3.key").chmod(0o644)
    write_images(opt, kube, version)


def write_images(opt: Path, kube: Path, version: str) -> None:
    (opt / "images").mkdir()
    listed = output(kube / "kubeadm", "config", "images", "list", "--kubernetes-version", version).split()
    names = {name.split("/")[-1].split(":")[0]: name for name in listed}

    servers = {name: kube / name for name in ("kube-apiserver", "kube-controller-manager", "kube-scheduler")}
    for name, program in (servers | {"etcd": given("ETCD_BIN")}).items():
        files = images.with_libraries({f"/usr/local/bin/{name}": program})
        images.write(opt / f"images/{name}.tar", [names[name]], files)

    files = images.with_libraries({"/bin/sh": Path("/bin/sh"), "/bin/sleep": Path("/bin/sleep")})
    images.write(opt / "images/pause.tar", [names["pause"]], files | {"/pause": PAUSE}, entrypoint=["/pause"])

    files = images.with_libraries({"/usr/local/bin/etcd": given("KELSON_BIN")})
    files["/etc/ssl/certs/ca-certificates.crt"] = (opt / "s3.crt").read_bytes()
    images.write(opt / "images/kelson.tar", guide.kelson_images(), files)
