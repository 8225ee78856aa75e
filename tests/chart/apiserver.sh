# Gives the chart and its rendered manifest to the kube-apiserver in KUBE_APISERVER_BIN. No controller runs.
source "$(dirname "$0")/common.sh"

refuses() {
  ! "${@:2}" &>refusal.log || fail "accepted: ${*:2}"
  grep -qF -- "$1" refusal.log || fail "not refused with: $1"
}
upgrade() { helm upgrade etcd "$CHART" --set image=kelson,backup.existingClaim=backups "$@"; }
live() { [ "$(kubectl get statefulset etcd --output="jsonpath={$1}")" = "$2" ] || fail "$1 is not $2"; }

# Sets the condition Ready of etcd-0, etcd-1 and so on.
ready() {
  local n=0 status
  for status; do
    kubectl patch pod etcd-$((n++)) --subresource=status --patch='{"status": {"conditions": [{"type": "Ready", "status": "'"$status"'"}]}}'
  done
}

# Stands in for the definition of an operator's kind, and checks no field.
define() {
  kubectl apply --filename=- <<END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: ${1,,}s.$2 }
spec:
  group: $2
  scope: Namespaced
  names: { kind: $1, plural: ${1,,}s }
  versions:
    - { name: v1, served: true, storage: true, schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } } }
END
}

openssl genrsa -out account.key 2048
echo token,admin,admin,system:masters >tokens.csv
"$KELSON" &>kelson.log &
"$KUBE_APISERVER_BIN" --etcd-servers=http://127.0.0.1:2379 --cert-dir=certs --token-auth-file=tokens.csv \
  --bind-address=127.0.0.1 --advertise-address=192.0.2.1 --service-cluster-ip-range=10.96.0.0/24 \
  --disable-admission-plugins=ServiceAccount --service-account-issuer=https://kubernetes.default.svc \
  --service-account-key-file=account.key --service-account-signing-key-file=account.key &>apiserver.log &
kubectl config set-cluster test --server=https://127.0.0.1:6443 --insecure-skip-tls-verify
kubectl config set-credentials admin --token=token
kubectl config set-context test --cluster=test --user=admin
kubectl config use-context test
eventually kubectl get --raw /readyz
# From here on, a pod that the profile would refuse causes a warning.
eventually kubectl label namespace default pod-security.kubernetes.io/warn=restricted

echo "Today's manifest applies over that of 0.2.0, and Helm takes it over."
kubectl apply --filename="$TESTS/statefulset-0.2.0.yaml"
kubectl apply --warnings-as-errors --filename="$DIST/kubernetes/statefulset.yaml"
helm install etcd "$CHART" --set image=kelson --take-ownership --server-side=false

echo "An upgrade scales, and restores or recovers only stopped members."
upgrade --set replicas=5
upgrade --set replicas=3
kubectl patch statefulset etcd --subresource=status --patch='{"status": {"replicas": 3}}'
refuses "members that have stopped" upgrade --set 'stopped=true,restore={--latest}'
refuses "members that have stopped" upgrade --set stopped=true,survivor=etcd-1
upgrade --set stopped=true
kubectl patch statefulset etcd --subresource=status --patch='{"status": {"replicas": 0}}'
upgrade --set stopped=true,survivor=etcd-1
kubectl get job etcd-1-recover
refuses "set storage.directory=data" upgrade --set 'stopped=true,restore={--latest},storage.directory=restored'
upgrade --set 'stopped=true,restore={--latest}'
[ "$(kubectl get job --selector=app=etcd-restore --output=name | wc -l)" = 3 ] || fail "the Jobs of the restore"
upgrade
kubectl get persistentvolumeclaim data-etcd-{0,1,2}
[ "$(kubectl get statefulset etcd --output='jsonpath={.spec.replicas}')" = 3 ] || fail "the members stay stopped"

echo "An upgrade stops no member that the quorum needs."
for n in 0 1 2; do kubectl run etcd-$n --image=kelson 2>/dev/null; done
ready True True True
upgrade >notes.log
! grep 'delete pod' notes.log || fail "the notes ask to delete ready pods"
refuses "would stop etcd-1, which is still a member" upgrade --set replicas=1
refuses "would stop etcd-1, which is still a member" upgrade --set stopped=true,replicas=1
ready True False True
refuses "etcd-1 is not ready, and a rollout would also stop etcd-2" upgrade
ready False True True
refuses "etcd-0 is not ready, and a rollout would also stop etcd-1" upgrade

echo "The printed commands pause and resume rollouts. An upgrade is accepted while rollouts are paused."
eval "$(grep 'patch statefulset' refusal.log)"
upgrade >notes.log
live .spec.updateStrategy.type OnDelete
eval "$(grep 'patch statefulset' notes.log)"
live .spec.updateStrategy.type RollingUpdate
refuses "etcd-0 is not ready" upgrade

echo "An upgrade can correct the pod at which a rollout waits. Without a quorum, the notes say how to restart all pods."
ready True True False
upgrade
ready False False False
upgrade >notes.log
grep 'delete pod -l app=etcd$' notes.log || fail "the notes lack the command"

echo "With --reuse-values, a published chart takes its own image, unless the user has chosen an image."
for version in 1 2; do
  cp --recursive "$CHART" published-$version
  sed -i "s|^  image: \"\"|  image: kelson:$version|" published-$version/Chart.yaml
done
helm upgrade etcd published-1 --reset-values
helm upgrade etcd published-2 --reuse-values
live '.spec.template.spec.containers[0].image' kelson:2
helm upgrade etcd published-1 --set image=own
helm upgrade etcd published-2 --reuse-values
live '.spec.template.spec.containers[0].image' own

echo "The default image of the chart 0.4.0 is not reused."
cp --recursive "$CHART" published-0
sed -i '/^ignoreBackups:/d; s|^image: ""|image: registry.example/etcd:0.4.0@sha256:0|' published-0/values.yaml
helm upgrade etcd published-0 --reset-values
refuses "--reset-then-reuse-values" helm upgrade etcd published-2 --reuse-values
helm upgrade etcd published-2 --reset-then-reuse-values
live '.spec.template.spec.containers[0].image' kelson:2

echo "The objects of all values are accepted."
define Issuer cert-manager.io
define Certificate cert-manager.io
define PodMonitor monitoring.coreos.com
define PrometheusRule monitoring.coreos.com
kubectl wait --for=condition=Established --all customresourcedefinitions
helm template own-ca "$CHART" --set image=kelson,tls.certManager.enabled=true,rootPasswordSecret=root | kubectl apply --warnings-as-errors --filename=-
helm template all "$CHART" --values "$TESTS/all-values.yaml" --set 'stopped=true,restore={--latest}' |
  kubectl apply --warnings-as-errors --filename=-
