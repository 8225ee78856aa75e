"""Each step causes the situation that a section of the guide is for, follows the section, and checks the result."""

import time
from collections.abc import Callable

import guide
from cluster import Cluster, expect
from guide import NODES

type Step = Callable[[Cluster], None]

QUOTA = 32 << 20


def set_up(cluster: Cluster) -> None:
    for machine in ("admin", *NODES):
        cluster.boot(machine)
    cluster.run("cp1", "cp /opt/kubeadm.yaml .")
    cluster.follow("Create the files")
    for node in NODES:
        cluster.follow("Prepare a node", {"cp1": node})
    cluster.run("admin", "serve-bucket")


def new_cluster(cluster: Cluster) -> None:
    cluster.follow("Create a new cluster")
    cluster.check_kelson(["cp1"])


def join(cluster: Cluster) -> None:
    for node in NODES[1:]:
        cluster.follow("Add a control plane node", {"cp2": node})


def add_nodes(cluster: Cluster) -> None:
    join(cluster)
    cluster.check_kelson()


def etcd_cluster(cluster: Cluster) -> None:
    cluster.run("cp1", "kubeadm init --config kubeadm.yaml")
    join(cluster)
    cluster.check_etcd()


def migrate(cluster: Cluster) -> None:
    cluster.follow("Migrate from etcd")
    cluster.check_kelson()


def backups(cluster: Cluster) -> None:
    cluster.follow("Backups")


def memory(cluster: Cluster) -> None:
    cluster.follow("Memory")
    for node in NODES:
        cluster.run(node, """grep -q '"memory-limit":"2GiB"' /var/log/pods/kube-system_etcd-*/etcd/*.log""")


def upgrade_kelson(cluster: Cluster) -> None:
    cluster.follow("Upgrade Kelson")
    cluster.check_image(guide.kelson_images()[1])
    cluster.check_kelson()


def downgrade_kelson(cluster: Cluster) -> None:
    old, new = (image.rpartition(":")[2] for image in guide.kelson_images())
    cluster.follow("Upgrade Kelson", {new: old})
    cluster.check_image(guide.kelson_images()[0])
    cluster.check_kelson()


def upgrade_kubernetes(cluster: Cluster) -> None:
    # kubeadm's checks demand the objects of CoreDNS, although the add-on is disabled.
    image = "$(kubeadm config images list --kubernetes-version $(kubeadm version -o short) | grep coredns)"
    for creation in (
        "configmap coredns --from-literal Corefile=.:53",
        f"deployment coredns --replicas 0 --image {image}",
    ):
        cluster.run("cp1", f"kubectl -n kube-system create {creation} --dry-run=client -o yaml | kubectl apply -f -")
    cluster.run("cp1", "kubectl -n kube-system label deployment coredns k8s-app=kube-dns")
    # kubeadm skips a manifest that it would not change. The loss of this edit proves that it has replaced the manifest.
    edit_manifests(cluster, "--max-txn-ops=129")
    cluster.follow("Upgrade Kubernetes")
    for node in NODES:
        cluster.run(node, "! grep max-txn-ops /etc/kubernetes/manifests/etcd.yaml")
    cluster.check_kelson()


def edit_manifests(cluster: Cluster, flag: str) -> None:
    """Restarts all members at once with another flag, which lasts until the manifests are generated again."""
    if all(cluster.attempt(node, f"grep -qe {flag} /proc/$(member_pid)/cmdline").returncode == 0 for node in NODES):
        return
    for node in NODES:
        cluster.run(node, f"stop_member && sed -i 's/^    - etcd$/&\\n    - {flag}/' /etc/kubernetes/etcd.yaml")
    for node in NODES:
        cluster.run(node, "start_member")
    for node in NODES:
        cluster.run(node, f"wait_member && grep -qe {flag} /proc/$(member_pid)/cmdline")


def roll_back(cluster: Cluster) -> None:
    cluster.follow("Within the rollback window")
    cluster.check_etcd()


def end_window(cluster: Cluster) -> None:
    cluster.follow("End the rollback window")
    for node in NODES:
        cluster.wait(node, "! test -e /var/lib/etcd/member/rollback-window")
    cluster.check_data()


def roll_back_late(cluster: Cluster) -> None:
    cluster.follow("After the rollback window")
    cluster.check_etcd()


def lost_member(cluster: Cluster) -> None:
    # The dangerous case is a manifest that lists only its own member, as after any upgrade.
    cluster.run("cp2", "grep -e '--initial-cluster=cp2=[^,]*$' /etc/kubernetes/manifests/etcd.yaml || update_member")
    cluster.power_off("cp2")
    (cluster.root("cp2") / "var/lib/etcd/member").rename(cluster.root("cp2") / f"tmp/member-{time.time_ns()}")
    cluster.boot("cp2")
    # The empty member must exit instead of creating a cluster of its own.
    cluster.wait("cp2", "grep -q 'cannot fetch cluster info' /var/log/pods/kube-system_etcd-*/etcd/*.log")
    cluster.add_marker()
    cluster.follow("A lost member")
    cluster.check_kelson()


def replace_machine(cluster: Cluster, node: str) -> None:
    cluster.boot(node)
    cluster.follow("Prepare a node", {"cp1": node})
    cluster.follow("Add a control plane node", {"cp2": node})


def lost_node(cluster: Cluster) -> None:
    cluster.destroy("cp2")
    cluster.add_marker()
    cluster.follow("A lost node")
    replace_machine(cluster, "cp2")
    cluster.check_kelson()


def quorum_loss(cluster: Cluster) -> None:
    # One after the other, so that cp1 has every write that a quorum has committed, and the backups have no later one.
    cluster.destroy("cp3")
    cluster.add_marker()
    cluster.destroy("cp2")
    cluster.wait("cp1", "! kelson endpoint health")
    cluster.follow("Quorum loss")
    cluster.check_kelson(["cp1"])
    for node in NODES[1:]:
        replace_machine(cluster, node)
    cluster.check_kelson()


def full_store(cluster: Cluster) -> None:
    edit_manifests(cluster, f"--quota-backend-bytes={QUOTA}")
    cluster.wait("cp1", "kubectl get namespace junk || kubectl create namespace junk")
    create = "head -c 900000 /dev/urandom >junk && kubectl -n junk create configmap junk-$SRANDOM --from-file junk"
    for _ in range(4 * QUOTA // 900_000):
        if "database space exceeded" in cluster.attempt("cp1", create).stdout:
            break
    cluster.run("cp1", "kelson alarm list | grep NOSPACE")
    cluster.follow("A full store")
    cluster.run("cp1", create)
    cluster.check_kelson()


def start_pod(cluster: Cluster, namespace: str) -> None:
    image = "$(kubeadm config images list --config kubeadm.yaml | grep pause)"
    cluster.run("cp1", f"kubectl create namespace {namespace}")
    cluster.run("cp1", f"kubectl -n {namespace} create deployment web --image {image}")
    wait_for_pod(cluster, namespace)


def wait_for_pod(cluster: Cluster, namespace: str) -> None:
    cluster.wait("cp1", f"kubectl -n {namespace} get pods | grep '^web-.* 1/1 *Running'")


def deleted_objects(cluster: Cluster) -> None:
    start_pod(cluster, "shop")
    uid = "kubectl -n shop get deployment web -o jsonpath={.metadata.uid}"
    before = cluster.run("cp1", uid)
    cluster.run("cp1", "kubectl delete namespace shop")
    cluster.add_marker()
    cluster.follow("Deleted objects")
    expect("the Deployment's UID", cluster.run("cp1", uid), before)
    wait_for_pod(cluster, "shop")
    cluster.check_data()
    cluster.run("cp1", "kubectl delete namespace shop --wait=false")


def restore(cluster: Cluster) -> None:
    # The guide goes back one minute.
    time.sleep(70)
    cluster.run("cp1", f"kubectl delete configmap {cluster.markers()[-1]} && kubectl create configmap mistake")
    cluster.follow("Restore a backup")
    cluster.check_kelson()
    expect("the later ConfigMap", cluster.run("cp1", "kubectl get configmap mistake --ignore-not-found"), "")
    # This needs the controllers, the scheduler and a kubelet.
    start_pod(cluster, f"restored-{time.time_ns()}")


# Each story begins on empty machines, and each of its steps needs the cluster that the earlier steps have left.
STORIES: dict[str, list[Step]] = {
    "migration": [
        set_up,
        etcd_cluster,
        migrate,
        backups,
        memory,
        lost_node,
        roll_back,
        migrate,
        end_window,
        lost_member,
        deleted_objects,
        quorum_loss,
        restore,
        full_store,
        upgrade_kelson,
        upgrade_kubernetes,
        roll_back_late,
    ],
    "install": [set_up, new_cluster, add_nodes, backups, upgrade_kelson, downgrade_kelson],
}
