# Gives the chart and its rendered manifest to the kube-apiserver in KUBE_APISERVER_BIN. No controller runs.
source "$(dirname "$0")/common.sh"

refuses() {
  ! "${@:2}" &>refusal.log || fail "accepted: ${*:2}"
  grep -qF -- "$1" refusal.log || fail "not refused with: $1"
}
upgrade() { helm upgrade etcd "$CHART" --set image=kelson,backup.existingClaim=backups "$@"; }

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

echo "The objects of all values are accepted."
define Issuer cert-manager.io
define Certificate cert-manager.io
define PodMonitor monitoring.coreos.com
define PrometheusRule monitoring.coreos.com
kubectl wait --for=condition=Established --all customresourcedefinitions
helm template own-ca "$CHART" --set image=kelson,tls.certManager.enabled=true,rootPasswordSecret=root | kubectl apply --warnings-as-errors --filename=-
helm template all "$CHART" --values "$TESTS/all-values.yaml" --set 'stopped=true,restore={--latest}' |
  kubectl apply --warnings-as-errors --filename=-
