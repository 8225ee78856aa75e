#!/usr/bin/env python3
"""Runs the commands of docs/KUBEADM.md, as printed, on three rootless nodes with real kubelets.

It needs root, user namespaces, apt-get, age, curl, ip, OpenSSL and pgrep, and these variables:

  KELSON_BIN  the binary under test
  ETCD_BIN    etcd 3.6, from which the guide migrates
  KUBE_BIN    a directory with kubeadm, kubelet, kubectl and the control plane of Kubernetes 1.34
  WEED_BIN    SeaweedFS, which serves the bucket

Without arguments, it runs all stories. To work on one section, keep the cluster:

  run.py --keep /var/tmp/kubeadm set_up new_cluster add_nodes
  run.py --keep /var/tmp/kubeadm restore
  run.py --keep /var/tmp/kubeadm --on cp1 'kubectl get nodes'
  run.py --keep /var/tmp/kubeadm --remove
"""

import argparse
import re
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

import guide
import software
import steps
from cluster import Cluster
from machines import Failure

STEPS = {step.__name__: step for story in steps.STORIES.values() for step in story}


def check_coverage() -> None:
    followed = set(re.findall(r'\.follow\("([^"]+)"', Path(steps.__file__).read_text()))
    if differing := followed ^ guide.sections().keys():
        raise Failure(f"these sections have commands but no step, or a step but no commands: {differing}")


def run(cluster: Cluster, chosen: list[steps.Step]) -> None:
    if not (cluster.work / "opt").exists():
        cluster.work.mkdir(exist_ok=True)
        cluster.work.chmod(0o755)
        software.install(cluster.work / "opt")
        cluster.create_bridge()
    for step in chosen:
        print(f"== {step.__name__}", flush=True)
        started = time.monotonic()
        step(cluster)
        print(f"== {step.__name__} passed in {time.monotonic() - started:.0f} s", flush=True)


def print_logs(cluster: Cluster) -> None:
    patterns = ("*.log", "machines/*/var/log/*.log", "machines/*/var/log/pods/kube-system_etcd-*/etcd/*.log")
    for log in sorted(log for pattern in patterns for log in cluster.work.glob(pattern)):
        print(f"-- {log}", *log.read_text(errors="replace").splitlines()[-15:], sep="\n")


def remove(cluster: Cluster) -> None:
    cluster.power_off_all()
    shutil.rmtree(cluster.work)


def run_story(story: list[steps.Step]) -> None:
    cluster = Cluster(Path(tempfile.mkdtemp(prefix="kelson-kubeadm-")))
    try:
        run(cluster, story)
    except Failure:
        print_logs(cluster)
        raise
    finally:
        remove(cluster)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    choices = [*steps.STORIES, *STEPS]
    parser.add_argument(
        "names", nargs="*", choices=choices, metavar="NAME", help=f"a story or a step: {', '.join(choices)}"
    )
    parser.add_argument("--keep", type=Path, metavar="DIR", help="use the machines in DIR, and leave them running")
    parser.add_argument("--on", nargs=2, metavar=("MACHINE", "COMMAND"), help="run a command on a kept machine")
    parser.add_argument("--remove", action="store_true", help="stop and delete the kept machines")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    check_coverage()

    if arguments.keep is None:
        if arguments.on or arguments.remove or STEPS.keys() & set(arguments.names):
            parser.error("single steps, --on and --remove need --keep")
        for name in arguments.names or steps.STORIES:
            run_story(steps.STORIES[name])
        return

    cluster = Cluster(arguments.keep.resolve())
    is_ours = (cluster.work / "opt/boot").exists()
    if not is_ours and (cluster.work.exists() or not arguments.names):
        parser.error(f"{cluster.work} has no machines; to create them, name a step and a directory that does not exist")
    if arguments.remove:
        remove(cluster)
    elif arguments.on:
        print(cluster.run(*arguments.on), end="")
    else:
        run(cluster, [step for name in arguments.names for step in steps.STORIES.get(name) or [STEPS[name]]])


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(f"failed: {failure}")
