"""The reader of the guide, and the checks of what the reader's commands have done to the cluster."""

import json
import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import guide
from guide import NODES
from machines import ADDRESSES, Failure, Machines

ETCD_IMAGE = "registry.k8s.io/etcd:"


def expect(what: str, found: object, wanted: object) -> None:
    if found != wanted:
        raise Failure(f"{what}: found {found}, but expected {wanted}")


def kubectl(node: str) -> str:
    """kubectl for the kube-apiserver of one node, which reads from the member of that node only."""
    return f"kubectl --server https://{ADDRESSES[node]}:6443"


@dataclass(frozen=True)
class Cluster(Machines):
    def follow(self, title: str, replacing: Mapping[str, str] | None = None) -> None:
        """Runs the commands of a section. `replacing` is for the guide's advice to repeat them with another node or tag."""
        block = guide.sections()[title]
        for old, new in (replacing or {}).items():
            block = block.replace(old, new)
        for command in guide.commands(block):
            for machine in command.machines:
                self.type(machine, command)

    def type(self, machine: str, command: guide.Command) -> None:
        print(f"{machine}: {command.text.splitlines()[0]}", flush=True)
        started = time.monotonic()
        result = self.attempt(machine, command.text)
        # The guide says to repeat a command after this error only.
        for _ in range(10):
            if result.returncode and "etcdserver: unhealthy cluster" in result.stdout:
                time.sleep(5)
                result = self.attempt(machine, command.text)
        with (self.work / "transcript.log").open("a") as transcript:
            transcript.write(f"{machine}: {command.text}\n{result.stdout}[{time.monotonic() - started:.0f} s]\n")
        if result.returncode:
            raise Failure(f"exit code {result.returncode}:\n{result.stdout}")
        if missing := command.missing_from(result.stdout):
            raise Failure(f"the output lacks {missing}:\n{result.stdout}")

    def markers(self) -> list[str]:
        """The ConfigMaps whose creation the cluster has acknowledged, and which it must never lose."""
        return (self.work / "markers").read_text().split()

    def add_marker(self) -> None:
        name = f"marker-{time.time_ns()}"
        self.wait("cp1", f"kubectl create configmap {name} || kubectl get configmap {name}")
        with (self.work / "markers").open("a") as markers:
            print(name, file=markers)

    def check_data(self, nodes: Sequence[str] = NODES) -> None:
        """The nodes form one cluster of voters, which accepts writes, and has all markers on each node."""
        self.add_marker()
        members = json.loads(self.run("cp1", "kelson member list -w json"))["members"]
        expect("the voters", sorted(it.get("name", "") for it in members if not it.get("isLearner")), list(nodes))
        expect("the number of members", len(members), len(nodes))
        for node in nodes:
            self.wait(node, f"{kubectl(node)} get --raw /readyz")
            found = re.findall(r"marker-\d+", self.run(node, f"{kubectl(node)} get configmaps -o name"))
            expect(f"the markers on {node}", sorted(found), self.markers())

    def check_image(self, image: str, nodes: Sequence[str] = NODES) -> None:
        """The kubelets report a ready pod with this image, and the right program answers on each node."""
        for node in nodes:
            path = '{.spec.containers[0].image} {.status.conditions[?(@.type=="Ready")].status}'
            self.wait(
                "cp1", f"kubectl -n kube-system get pod etcd-{node} -o jsonpath='{path}' | grep '^{image}.* True$'"
            )
            is_kelson = "\nkelson_" in self.run(node, "curl -fs http://127.0.0.1:2381/metrics")
            expect(f"whether {node} runs Kelson", is_kelson, image != ETCD_IMAGE)

    def check_settings(self, nodes: Sequence[str] = NODES) -> None:
        """Each running member has all variables of kelson.yaml, and the latest write reaches the bucket."""
        wanted = re.findall(r'name: ([A-Z_3]+), value: "?([^"}]+)', guide.sections()["Create the files"])
        for node in nodes:
            found = self.run(node, "cat /proc/$(member_pid)/environ").split("\0")
            expect(f"the missing variables on {node}", [it for it in wanted if "=".join(it) not in found], [])
        revision = json.loads(self.run("cp1", "kelson get any -w json"))["header"]["revision"]
        key = "/machines/admin$(echo ~)/backup.key"
        restore = f"kelson backup restore --backup-key-file {key} --to-revision {revision}"
        members = ",".join(f"{node}=https://{ADDRESSES[node]}:2380" for node in nodes)
        self.wait("cp1", f"{restore} --initial-cluster {members} --replace --dry-run")

    def check_kelson(self, nodes: Sequence[str] = NODES) -> None:
        """The cluster is sound, and runs the Kelson image and the settings of kelson.yaml."""
        settings = (self.root("admin") / "root/kelson.yaml").read_text()
        [image] = [image for image in guide.kelson_images() if f"imageTag: {image.rpartition(':')[2]}\n" in settings]
        self.check_data(nodes)
        self.check_image(image, nodes)
        self.check_settings(nodes)

    def check_etcd(self) -> None:
        self.check_data()
        self.check_image(ETCD_IMAGE)
        expect("Kelson's image in kubeadm-config", "kelson" in self.run("cp1", "show_config"), False)
