package kube

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/dynamic"
)

// The resources whose objects must come back, by their kinds.
var undeleted = map[string]schema.GroupVersionResource{
	"Deployment":            {Group: "apps", Version: "v1", Resource: "deployments"},
	"ReplicaSet":            {Group: "apps", Version: "v1", Resource: "replicasets"},
	"StatefulSet":           {Group: "apps", Version: "v1", Resource: "statefulsets"},
	"ControllerRevision":    {Group: "apps", Version: "v1", Resource: "controllerrevisions"},
	"Job":                   {Group: "batch", Version: "v1", Resource: "jobs"},
	"EndpointSlice":         {Group: "discovery.k8s.io", Version: "v1", Resource: "endpointslices"},
	"Pod":                   {Version: "v1", Resource: "pods"},
	"Service":               {Version: "v1", Resource: "services"},
	"Secret":                {Version: "v1", Resource: "secrets"},
	"ConfigMap":             {Version: "v1", Resource: "configmaps"},
	"ServiceAccount":        {Version: "v1", Resource: "serviceaccounts"},
	"PersistentVolumeClaim": {Version: "v1", Resource: "persistentvolumeclaims"},
	"Widget":                widgets,
}

// shop is a cluster with two controller managers and an operator, whose objects are deleted and brought back.
type shop struct {
	*world
	t               *testing.T
	backups         string
	stopControllers func()
	probes          int
	managers        int
	managerFlags    []string
	// storeFlags and serverFlags override the flags of the member and of the apiserver.
	storeFlags, serverFlags []string
}

// withQuickElection runs one controller manager with a short Lease, so that a pause takes less time.
func withQuickElection(s *shop) {
	s.managers = 1
	s.managerFlags = []string{"--leader-elect-lease-duration=8s", "--leader-elect-renew-deadline=6s", "--leader-elect-retry-period=1s"}
}

// newShop takes the resources that are encrypted at rest.
func newShop(t *testing.T, store, encrypted string, setups ...func(*shop)) *shop {
	s := &shop{t: t, backups: t.TempDir(), managers: 2}
	for _, setup := range setups {
		setup(s)
	}
	s.world = newWorld(t, 1, plain, func(w *world) {
		// With small transactions, a kill can come between two of them.
		w.members[0].flags = append([]string{"--max-txn-ops=3"}, s.storeFlags...)
		if store == "etcd" {
			w.members[0].program = binary(t, "ETCD_BIN", "../../target/peers/bin/etcd")
		} else {
			w.members[0].flags = append(w.members[0].flags, "--backup-to="+s.backups, "--backup-lag=1s")
		}
		w.apiserverFlags = append([]string{"--etcd-compaction-interval=0", "--event-ttl=1h"}, s.serverFlags...)
		if encrypted != "" {
			w.apiserverFlags = append(w.apiserverFlags, "--encryption-provider-config="+writeFile(t, w, "encryption.json", `{
				"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration",
				"resources": [{"resources": [%q], "providers": [{"aescbc": {"keys": [
					{"name": "k", "secret": "MDEyMzQ1Njc4OWFiY2RlZg=="}]}}]}]}`, encrypted))
		}
	})
	definitions := schema.GroupVersionResource{Group: "apiextensions.k8s.io", Version: "v1", Resource: "customresourcedefinitions"}
	_, err := s.dynamic.Resource(definitions).Create(background(), widgetDefinition(), metav1.CreateOptions{})
	must(t, err, "create the definition")
	eventually(t, "widgets are served", func(ctx context.Context) error {
		_, err := s.dynamic.Resource(widgets).List(ctx, metav1.ListOptions{})
		return err
	})
	// An undo takes only encryption keys that another object shows to be in use.
	s.create("default", "Secret", "unrelated", "", "")
	s.startControllers()
	t.Cleanup(keepDoing(s.operate, s.readyPods))
	t.Cleanup(func() { s.stopControllers() })
	return s
}

func writeFile(t *testing.T, w *world, name, format string, values ...any) string {
	path := filepath.Join(w.dir, name)
	must(t, os.WriteFile(path, fmt.Appendf(nil, format, values...), 0o600), "write "+name)
	return path
}

// keepDoing runs each piece of work again and again, until the result is called.
func keepDoing(works ...func(context.Context)) func() {
	ctx, cancel := context.WithCancel(background())
	var running sync.WaitGroup
	for _, work := range works {
		running.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(300 * time.Millisecond) {
				work(ctx)
			}
		})
	}
	return func() { cancel(); running.Wait() }
}

// startControllers runs the controller managers, and restarts each when it exits, as a kubelet does.
func (s *shop) startControllers() {
	config := writeFile(s.t, s.world, "kubeconfig", `{"apiVersion": "v1", "kind": "Config", "current-context": "c",
		"clusters": [{"name": "c", "cluster": {"server": %q, "certificate-authority": %q}}],
		"users": [{"name": "c", "user": {"token": %q}}],
		"contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}]}`, s.config.Host, s.pki.caFile, adminToken)
	program := binary(s.t, "KUBE_CONTROLLER_MANAGER_BIN", "")
	manage := func(ctx context.Context) {
		manager, err := launch(filepath.Join(s.dir, "controllers.log"), program, append([]string{"--kubeconfig=" + config, "--secure-port=0",
			"--kube-api-qps=200", "--root-ca-file=" + s.pki.caFile, "--flex-volume-plugin-dir=" + filepath.Join(s.dir, "plugins")}, s.managerFlags...)...)
		if err != nil {
			s.t.Error(err)
			return
		}
		select {
		case <-manager.done:
		case <-ctx.Done():
			manager.kill()
		}
	}
	s.stopControllers = keepDoing(slices.Repeat([]func(context.Context){manage}, s.managers)...)
}

// awaitControllers returns when the garbage collector works, and has had time for all that it knows.
func (s *shop) awaitControllers() {
	s.probes++
	name := fmt.Sprint("probe-", s.probes)
	s.create("default", "ConfigMap", name, ownedBy("absent", "absent"), "")
	eventually(s.t, "the garbage collector works", func(ctx context.Context) error { return s.hasKeys(ctx, "configmaps/default/"+name, 0) })
	time.Sleep(2 * time.Second)
}

func ownedBy(widget string, uid types.UID) string {
	return fmt.Sprintf(`"ownerReferences": [{"apiVersion": "test.example.com/v1", "kind": "Widget", "name": %q, "uid": %q}]`, widget, uid)
}

func podsOf(app string) string {
	return fmt.Sprintf(`"selector": {"matchLabels": {"app": %[1]q}}, "template": {"metadata": {"labels": {"app": %[1]q}},
		"spec": {"containers": [{"name": "c", "image": "first"}]}}`, app)
}

// operate is an operator that no Lease pauses: each Widget needs a Deployment and a Secret.
func (s *shop) operate(ctx context.Context) {
	all, err := s.dynamic.Resource(widgets).List(ctx, metav1.ListOptions{})
	if err != nil {
		return
	}
	for _, widget := range all.Items {
		for kind, fields := range map[string]string{"Secret": "", "Deployment": `"spec": {` + podsOf("operated") + `}`} {
			api := s.api(kind, widget.GetNamespace())
			if _, err := api.Get(ctx, "operated", metav1.GetOptions{}); apierrors.IsNotFound(err) {
				// The next round tries again.
				_, _ = api.Create(ctx, s.object(kind, "operated", ownedBy(widget.GetName(), widget.GetUID()), fields), metav1.CreateOptions{})
			}
		}
	}
}

// readyPods stands for the kubelets, so that a rollout goes on.
func (s *shop) readyPods(ctx context.Context) {
	pods, err := s.clients.CoreV1().Pods("").List(ctx, metav1.ListOptions{FieldSelector: "status.phase=Pending"})
	if err != nil {
		return
	}
	for _, pod := range pods.Items {
		pod.Status.Phase = corev1.PodRunning
		pod.Status.Conditions = []corev1.PodCondition{{Type: corev1.PodReady, Status: corev1.ConditionTrue}}
		_, _ = s.clients.CoreV1().Pods(pod.Namespace).UpdateStatus(ctx, &pod, metav1.UpdateOptions{})
	}
}

func (s *shop) nodePort(namespace string) string { return fmt.Sprint(30100 + len(namespace)) }

// fill makes a namespace, and returns its objects when the controllers have made theirs.
func (s *shop) fill(namespace string) (all map[string]types.UID) {
	_, err := s.clients.CoreV1().Namespaces().Create(background(), namespaceNamed(namespace), metav1.CreateOptions{})
	must(s.t, err, "create the namespace")
	const storage = `"accessModes": ["ReadWriteOnce"], "storageClassName": ""`
	// A claim that was made again would get one of the spare volumes.
	for i := range 5 {
		claim := map[bool]string{true: fmt.Sprintf(`"claimRef": {"namespace": %q, "name": "data-db-%d"},`, namespace, i)}[i < 2]
		s.create("", "PersistentVolume", fmt.Sprint(namespace, "-", i), "", `"spec": {`+claim+storage+`, "capacity": {"storage": "1Gi"},
			"persistentVolumeReclaimPolicy": "Retain", "csi": {"driver": "none", "volumeHandle": "h"}}`)
	}
	s.create(namespace, "Deployment", "web", "", `"spec": {"replicas": 3, `+podsOf("web")+`}`)
	s.create(namespace, "StatefulSet", "db", "", `"spec": {"replicas": 2, `+podsOf("db")+`,
		"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"}, "volumeClaimTemplates": [{"metadata": {"name": "data"},
		"spec": {`+storage+`, "resources": {"requests": {"storage": "1Gi"}}}}]}`)
	s.create(namespace, "Job", "report", "", `"spec": {"completions": 5, "template": {"spec": {"restartPolicy": "Never",
		"containers": [{"name": "c", "image": "first"}]}}}`)
	s.create(namespace, "Service", "web", "", `"spec": {"type": "NodePort", "selector": {"app": "web"},
		"ports": [{"port": 80, "nodePort": `+s.nodePort(namespace)+`}]}`)
	s.create(namespace, "Service", "db", "", `"spec": {"clusterIP": "None", "selector": {"app": "db"}}`)
	s.create(namespace, "Secret", "password", "", `"stringData": {"password": "tea"}`)
	s.create(namespace, "Widget", "main", "", "")
	eventually(s.t, "the claims are bound", s.claimsAreBound(namespace))
	eventually(s.t, "the controllers have made their objects", func(context.Context) (err error) {
		all, err = s.objects(namespace)
		text := fmt.Sprint(all)
		if err == nil && (strings.Count(text, "Pod/") != 7 || strings.Count(text, "EndpointSlice/") != 2 ||
			!strings.Contains(text, "kube-root-ca") || !strings.Contains(text, "ServiceAccount/") || !strings.Contains(text, "Secret/operated")) {
			err = errors.New(text)
		}
		return err
	})
	return all
}

func (s *shop) api(kind, namespace string) dynamic.ResourceInterface {
	if kind == "PersistentVolume" {
		return s.dynamic.Resource(schema.GroupVersionResource{Version: "v1", Resource: "persistentvolumes"})
	}
	return s.dynamic.Resource(undeleted[kind]).Namespace(namespace)
}

// object takes more fields of the metadata and of the object as JSON.
func (s *shop) object(kind, name, metadata, fields string) *unstructured.Unstructured {
	more := func(text string) string { return strings.TrimSuffix(", "+text, ", ") }
	version := strings.TrimPrefix(undeleted[kind].Group+"/v1", "/")
	object := &unstructured.Unstructured{}
	if err := object.UnmarshalJSON(fmt.Appendf(nil, `{"apiVersion": %q, "kind": %q, "metadata": {"name": %q%s}%s}`,
		version, kind, name, more(metadata), more(fields))); err != nil {
		s.t.Errorf("parse %s: %v", name, err)
	}
	return object
}

func (s *shop) create(namespace, kind, name, metadata, fields string) {
	s.t.Helper()
	_, err := s.api(kind, namespace).Create(background(), s.object(kind, name, metadata, fields), metav1.CreateOptions{})
	must(s.t, err, "create "+name)
}

func (s *shop) patch(namespace, kind, name, patch string) {
	s.t.Helper()
	_, err := s.api(kind, namespace).Patch(background(), name, types.MergePatchType, []byte(patch), metav1.PatchOptions{})
	must(s.t, err, "patch "+name)
}

// objects returns the UIDs of a namespace and of its objects, without those that are terminating.
func (s *shop) objects(namespace string) (map[string]types.UID, error) {
	own, err := s.clients.CoreV1().Namespaces().Get(background(), namespace, metav1.GetOptions{})
	if err != nil || own.DeletionTimestamp != nil {
		return nil, errors.Join(errors.New("the namespace is gone or terminating"), err)
	}
	all := map[string]types.UID{"Namespace/" + namespace: own.UID}
	for kind := range undeleted {
		list, err := s.api(kind, namespace).List(background(), metav1.ListOptions{})
		if err != nil {
			return nil, err
		}
		for _, object := range list.Items {
			if object.GetDeletionTimestamp() == nil {
				all[kind+"/"+object.GetName()] = object.GetUID()
			}
		}
	}
	return all, nil
}

func (s *shop) claimsAreBound(namespace string) func(context.Context) error {
	return func(ctx context.Context) error {
		for i := range 2 {
			volume, err := s.clients.CoreV1().PersistentVolumes().Get(ctx, fmt.Sprint(namespace, "-", i), metav1.GetOptions{})
			if err != nil {
				return err
			}
			claim, err := s.clients.CoreV1().PersistentVolumeClaims(namespace).Get(ctx, fmt.Sprint("data-db-", i), metav1.GetOptions{})
			if err != nil {
				return err
			}
			if claim.Status.Phase != "Bound" || volume.Status.Phase != "Bound" || claim.Spec.VolumeName != volume.Name {
				return fmt.Errorf("the claim is %s to %s, and its volume %s", claim.Status.Phase, claim.Spec.VolumeName, volume.Status.Phase)
			}
		}
		return nil
	}
}

func (s *shop) hasKeys(ctx context.Context, prefix string, count int64) error {
	found, err := s.etcd.Get(ctx, "/registry/"+prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err == nil && found.Count != count {
		return fmt.Errorf("%s has %d keys", prefix, found.Count)
	}
	return err
}
