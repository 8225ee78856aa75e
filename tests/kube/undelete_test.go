package kube

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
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
	"Pod":                   {Version: "v1", Resource: "pods"},
	"Service":               {Version: "v1", Resource: "services"},
	"Secret":                {Version: "v1", Resource: "secrets"},
	"ConfigMap":             {Version: "v1", Resource: "configmaps"},
	"ServiceAccount":        {Version: "v1", Resource: "serviceaccounts"},
	"PersistentVolumeClaim": {Version: "v1", Resource: "persistentvolumeclaims"},
	"Widget":                widgets,
}

const podsOfWeb = `"selector": {"matchLabels": {"app": "%[1]s"}}, "template": {"metadata": {"labels": {"app": "%[1]s"}},
	"spec": {"containers": [{"name": "c", "image": "none"}]}}`

// shop is a cluster with all controllers, whose objects are deleted and brought back.
type shop struct {
	*world
	t       *testing.T
	backups string
	// encrypted are the resources that are encrypted at rest.
	encrypted string
}

// Namespaces and single objects come back while the controllers run, and stay.
func TestUndelete(t *testing.T) {
	for _, mode := range [][2]string{{"plain", ""}, {"secrets", "secrets"}, {"encrypted", "*.*"}} {
		t.Run(mode[0], func(t *testing.T) { newShop(t, mode[1]).undelete() })
	}
}

func newShop(t *testing.T, encrypted string) *shop {
	s := &shop{t: t, backups: t.TempDir(), encrypted: encrypted}
	s.world = newWorld(t, 1, plain, func(w *world) {
		w.members[0].flags = []string{"--backup-to=" + s.backups, "--backup-lag=1s"}
		if encrypted != "" {
			w.apiserverFlags = []string{"--encryption-provider-config=" + writeFile(t, w, "encryption.json", `{
				"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration",
				"resources": [{"resources": [%q], "providers": [{"aescbc": {"keys": [
					{"name": "k", "secret": "MDEyMzQ1Njc4OWFiY2RlZg=="}]}}]}]}`, encrypted)}
		}
	})
	definitions := schema.GroupVersionResource{Group: "apiextensions.k8s.io", Version: "v1", Resource: "customresourcedefinitions"}
	_, err := s.dynamic.Resource(definitions).Create(background(), widgetDefinition(), metav1.CreateOptions{})
	must(t, err, "create the definition")
	eventually(t, "widgets are served", func(ctx context.Context) error {
		_, err := s.dynamic.Resource(widgets).List(ctx, metav1.ListOptions{})
		return err
	})
	config := writeFile(t, s.world, "kubeconfig", `{"apiVersion": "v1", "kind": "Config", "current-context": "c",
		"clusters": [{"name": "c", "cluster": {"server": %q, "certificate-authority": %q}}],
		"users": [{"name": "c", "user": {"token": %q}}],
		"contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}]}`, s.config.Host, s.pki.caFile, adminToken)
	controllers := start(t, filepath.Join(s.dir, "controllers.log"), binary(t, "KUBE_CONTROLLER_MANAGER_BIN", ""),
		"--kubeconfig="+config, "--leader-elect=false", "--secure-port=0", "--root-ca-file="+s.pki.caFile,
		"--flex-volume-plugin-dir="+filepath.Join(s.dir, "plugins"))
	t.Cleanup(controllers.kill)
	return s
}

func writeFile(t *testing.T, w *world, name, format string, values ...any) string {
	path := filepath.Join(w.dir, name)
	must(t, os.WriteFile(path, fmt.Appendf(nil, format, values...), 0o600), "write "+name)
	return path
}

func (s *shop) undelete() {
	t := s.t
	hidesAll := s.encrypted == "*.*"
	for _, name := range []string{"shop", "other", "stuck"} {
		_, err := s.clients.CoreV1().Namespaces().Create(background(), namespaceNamed(name), metav1.CreateOptions{})
		must(t, err, "create the namespace")
	}
	s.fill()
	want := map[string]map[string]types.UID{}
	for namespace, pods := range map[string]int{"shop": 7, "other": 2, "stuck": 0} {
		eventually(t, "the controllers have made the objects of "+namespace, func(context.Context) (err error) {
			want[namespace], err = s.objects(namespace)
			all := fmt.Sprint(want[namespace])
			if err == nil && (strings.Count(all, "Pod/") != pods || !strings.Contains(all, "kube-root-ca") ||
				!strings.Contains(all, "ServiceAccount/")) {
				err = errors.New(all)
			}
			return err
		})
	}
	eventually(t, "the claim is bound", s.claimIsBound)
	// A recovery point may have the changes of two seconds after its time.
	time.Sleep(2 * time.Second)
	before := time.Now().UTC().Format(time.RFC3339)
	time.Sleep(3 * time.Second)

	must(t, s.clients.CoreV1().Namespaces().Delete(background(), "shop", metav1.DeleteOptions{}), "delete shop")
	must(t, s.clients.CoreV1().Namespaces().Delete(background(), "stuck", metav1.DeleteOptions{}), "delete stuck")
	foreground := metav1.DeletePropagationForeground
	must(t, s.api("Deployment", "other").Delete(background(), "web", metav1.DeleteOptions{PropagationPolicy: &foreground}), "delete")
	must(t, s.api("Widget", "other").Delete(background(), "guarded", metav1.DeleteOptions{}), "delete the widget")
	_, err := s.api("Widget", "other").Patch(background(), "guarded", types.MergePatchType,
		[]byte(`{"metadata": {"finalizers": null}}`), metav1.PatchOptions{})
	must(t, err, "remove its finalizer")
	for _, key := range []string{"namespaces/shop", "deployments/other/web", "secrets/other/owned", "secrets/stuck/password"} {
		eventually(t, key+" is gone", func(ctx context.Context) error { return s.hasKeys(ctx, key, 0) })
	}
	must(t, s.api("ConfigMap", "other").Delete(background(), "deleted-later", metav1.DeleteOptions{}), "delete")
	delete(want["other"], "ConfigMap/deleted-later")
	want["other"]["ConfigMap/created-later"] = s.create("other", "ConfigMap", "created-later", "", "")

	// point gives the words that choose the state before the deletion of a key.
	point := func(key string, isHidden bool) []string {
		words := []string{"--before-delete=/registry/" + key}
		if !isHidden {
			return words
		}
		if said, err := s.restoreKeys(words...).CombinedOutput(); err == nil || !strings.Contains(string(said), "--to-time") {
			t.Fatalf("it does not ask for --to-time: %v: %s", err, said)
		}
		return []string{"/registry/" + key, "--to-time=" + before}
	}
	words := point("namespaces/shop", hidesAll)
	if said := s.restore(append(words, "--dry-run")...); !regexp.MustCompile(`(?m)^(Pod|pods) +7$`).MatchString(said) {
		t.Fatalf("the dry run does not count the pods: %s", said)
	}
	must(t, s.hasKeys(background(), "deployments/shop/", 0), "the dry run has written")
	interrupted := s.restoreKeys(words...)
	must(t, interrupted.Start(), "start the restore")
	eventually(t, "the restore has begun", func(ctx context.Context) error { return s.hasKeys(ctx, "deployments/shop/web", 1) })
	must(t, interrupted.Process.Kill(), "interrupt it")
	_ = interrupted.Wait()
	must(t, s.hasKeys(background(), "namespaces/shop", 0), "it was interrupted before its end")
	time.Sleep(3 * time.Second)
	s.restore(words...)
	s.restore(words...)
	s.restore(point("deployments/other/web", hidesAll)...)
	s.restore(point("test.example.com/widgets/other/guarded", s.encrypted != "")...)
	words = point("namespaces/stuck", hidesAll)
	if hidesAll {
		words = append(words, "--overwrite")
	}
	s.restore(words...)

	time.Sleep(time.Minute)
	for namespace, objects := range want {
		found, err := s.objects(namespace)
		if err != nil || !maps.Equal(found, objects) {
			t.Errorf("%s has %v (%v)\ninstead of %v", namespace, found, err, objects)
		}
	}
	must(t, s.claimIsBound(background()), "the claim has its volume")
	// The controllers work in it again.
	_, err = s.api("Deployment", "shop").Patch(background(), "web", types.MergePatchType,
		[]byte(`{"spec": {"replicas": 4}}`), metav1.PatchOptions{})
	must(t, err, "scale")
	eventually(t, "a new pod", func(ctx context.Context) error { return s.hasKeys(ctx, "pods/shop/web-", 4) })
}

func (s *shop) fill() {
	owner := func(name string, uid types.UID) string {
		return fmt.Sprintf(`"ownerReferences": [{"apiVersion": "test.example.com/v1", "kind": "Widget", "name": %q, "uid": %q}]`, name, uid)
	}
	workload := func(name string, replicas int) string {
		return fmt.Sprintf(`"spec": {"replicas": %[2]d, `+podsOfWeb+`}`, name, replicas)
	}
	const finalizer = `"finalizers": ["test.example.com/guard"]`
	s.create("shop", "Deployment", "web", "", workload("web", 3))
	s.create("shop", "StatefulSet", "db", "", workload("db", 1))
	s.create("shop", "Service", "web", "", `"spec": {"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80}]}`)
	s.create("shop", "Secret", "adopted", "", `"stringData": {"password": "tea"}`)
	operated := owner("operator", s.create("shop", "Widget", "operator", "", ""))
	s.create("shop", "Deployment", "operated", operated, workload("operated", 3))
	_, err := s.api("Secret", "shop").Patch(background(), "adopted", types.MergePatchType,
		[]byte(`{"metadata": {`+operated+`}}`), metav1.PatchOptions{})
	must(s.t, err, "let a younger object own the secret")
	const storage = `"accessModes": ["ReadWriteOnce"], "storageClassName": ""`
	s.create("", "PersistentVolume", "disk", "", `"spec": {`+storage+`, "capacity": {"storage": "1Gi"}, "csi": {"driver": "none", "volumeHandle": "h"}}`)
	s.create("shop", "PersistentVolumeClaim", "data", "", `"spec": {`+storage+`, "resources": {"requests": {"storage": "1Gi"}}}`)

	s.create("other", "ConfigMap", "deleted-later", "", "")
	s.create("other", "Deployment", "web", "", workload("web", 2))
	s.create("other", "Secret", "owned", owner("guarded", s.create("other", "Widget", "guarded", finalizer, "")), "")
	s.create("stuck", "Widget", "guarded", finalizer, "")
	s.create("stuck", "Secret", "password", "", "")
}

func (s *shop) api(kind, namespace string) dynamic.ResourceInterface {
	if kind == "PersistentVolume" {
		return s.dynamic.Resource(schema.GroupVersionResource{Version: "v1", Resource: "persistentvolumes"})
	}
	return s.dynamic.Resource(undeleted[kind]).Namespace(namespace)
}

// create takes more fields of the metadata and of the object as JSON.
func (s *shop) create(namespace, kind, name, metadata, fields string) types.UID {
	s.t.Helper()
	more := func(text string) string { return strings.TrimSuffix(", "+text, ", ") }
	version := strings.TrimPrefix(undeleted[kind].Group+"/v1", "/")
	object := &unstructured.Unstructured{}
	must(s.t, object.UnmarshalJSON(fmt.Appendf(nil, `{"apiVersion": %q, "kind": %q, "metadata": {"name": %q%s}%s}`,
		version, kind, name, more(metadata), more(fields))), "parse "+name)
	made, err := s.api(kind, namespace).Create(background(), object, metav1.CreateOptions{})
	must(s.t, err, "create "+name)
	return made.GetUID()
}

// objects returns the UIDs of a namespace and of its objects, and fails if one is terminating.
func (s *shop) objects(namespace string) (map[string]types.UID, error) {
	own, err := s.clients.CoreV1().Namespaces().Get(background(), namespace, metav1.GetOptions{})
	if apierrors.IsNotFound(err) || err == nil && own.DeletionTimestamp != nil {
		return nil, errors.New("the namespace is gone or terminating")
	} else if err != nil {
		return nil, err
	}
	all := map[string]types.UID{"Namespace": own.UID}
	for kind := range undeleted {
		list, err := s.api(kind, namespace).List(background(), metav1.ListOptions{})
		if err != nil {
			return nil, err
		}
		for _, object := range list.Items {
			if object.GetDeletionTimestamp() != nil {
				return nil, fmt.Errorf("%s %s is terminating", kind, object.GetName())
			}
			all[kind+"/"+object.GetName()] = object.GetUID()
		}
	}
	return all, nil
}

func (s *shop) claimIsBound(ctx context.Context) error {
	volume, err := s.clients.CoreV1().PersistentVolumes().Get(ctx, "disk", metav1.GetOptions{})
	if err != nil {
		return err
	}
	claim, err := s.clients.CoreV1().PersistentVolumeClaims("shop").Get(ctx, "data", metav1.GetOptions{})
	if err == nil && (claim.Status.Phase != "Bound" || volume.Status.Phase != "Bound") {
		return fmt.Errorf("the claim is %s, and the volume %s", claim.Status.Phase, volume.Status.Phase)
	}
	return err
}

func (s *shop) hasKeys(ctx context.Context, prefix string, count int64) error {
	found, err := s.etcd.Get(ctx, "/registry/"+prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err == nil && found.Count != count {
		return fmt.Errorf("%s has %d keys", prefix, found.Count)
	}
	return err
}

func (s *shop) restoreKeys(words ...string) *exec.Cmd {
	common := []string{"backup", "restore-keys", "--from=" + s.backups, "--endpoints=" + s.members[0].url()}
	return exec.Command(s.storeBinary, append(common, words...)...)
}

func (s *shop) restore(words ...string) string {
	s.t.Helper()
	said, err := s.restoreKeys(words...).CombinedOutput()
	s.t.Logf("%v:\n%s", words, said)
	must(s.t, err, "restore")
	return string(said)
}
