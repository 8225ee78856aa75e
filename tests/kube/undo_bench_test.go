package kube

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer/protobuf"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/kubernetes/scheme"
)

// BenchmarkUndo lists and undoes the deletion of one namespace in 150, from each source. The pods have 5 kB. Those
// of that namespace have no owners, so all are written. There are no controllers, so the times lack the wait for the Lease.
// ETCD_BIN names a store in place of Kelson.
func BenchmarkUndo(b *testing.B) {
	for _, pods := range []int{15_000, 150_000} {
		b.Run(fmt.Sprint(pods), func(b *testing.B) { benchmarkUndo(b, pods) })
	}
}

func benchmarkUndo(b *testing.B, pods int) {
	const namespaces, url = 150, "http://127.0.0.1:23791"
	check := func(err error) {
		b.Helper()
		if err != nil {
			b.Fatal(err)
		}
	}
	dir, kelson := b.TempDir(), os.Getenv("KELSON_BIN")
	backups, nightly := filepath.Join(dir, "backups"), filepath.Join(dir, "nightly.db")
	check(os.Mkdir(backups, 0o700))
	sources := [][2]string{{"history", ""}, {"snapshot", nightly}}
	program := os.Getenv("ETCD_BIN")
	flags := []string{"--data-dir=" + filepath.Join(dir, "data"), "--listen-client-urls=" + url, "--advertise-client-urls=" + url,
		"--listen-peer-urls=http://127.0.0.1:23801", "--quota-backend-bytes=8000000000"}
	if program == "" {
		program, flags = kelson, append(flags, "--backup-to="+backups, "--backup-lag=1s")
		sources = append(sources, [2]string{"repository", backups})
	}
	store, err := launch(filepath.Join(dir, "store.log"), program, flags...)
	check(err)
	defer store.kill()
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{url}, Logger: zap.NewNop()})
	check(err)
	defer client.Close()
	put := func(key string, object runtime.Object) clientv3.Op {
		var value bytes.Buffer
		check(protobuf.NewSerializer(scheme.Scheme, scheme.Scheme).Encode(object, &value))
		return clientv3.OpPut("/registry/"+key, value.String())
	}
	commit := func(ops ...clientv3.Op) {
		_, err := client.Txn(background()).Then(ops...).Commit()
		check(err)
	}
	namespace := func(name string, deleted *metav1.Time) clientv3.Op {
		return put("namespaces/"+name, &corev1.Namespace{TypeMeta: metav1.TypeMeta{APIVersion: "v1", Kind: "Namespace"},
			ObjectMeta: metav1.ObjectMeta{Name: name, UID: types.UID(name), DeletionTimestamp: deleted}})
	}
	for n := range namespaces {
		name := fmt.Sprint("team-", n)
		commit(namespace(name, nil))
		for first := 0; first < pods/namespaces; first += 100 {
			var ops []clientv3.Op
			for i := first; i < first+100; i++ {
				pod := benchmarkPod(name, i)
				if name == "team-7" {
					pod.OwnerReferences = nil
				}
				ops = append(ops, put("pods/"+name+"/"+pod.Name, pod))
			}
			commit(ops...)
		}
	}
	run := func(name string, words ...string) string {
		command := exec.Command(kelson, append(words, "--endpoints="+url)...)
		command.Env = append(os.Environ(), "TMPDIR="+dir)
		began := time.Now()
		said, err := command.CombinedOutput()
		if err != nil {
			b.Fatalf("%v: %v: %s", words, err, said)
		}
		if name != "" {
			b.ReportMetric(time.Since(began).Seconds(), name+"-s")
			b.ReportMetric((command.ProcessState.UserTime() + command.ProcessState.SystemTime()).Seconds(), name+"-CPU-s")
			b.ReportMetric(float64(command.ProcessState.SysUsage().(*syscall.Rusage).Maxrss)/1024, name+"-MiB")
		}
		return string(said)
	}
	run("", "ctl", "snapshot", "save", nightly)
	if program == kelson {
		run("", "backup", "now")
	}
	for _, source := range sources {
		commit(namespace("team-7", &metav1.Time{Time: time.Now()}))
		commit(clientv3.OpDelete("/registry/pods/team-7/", clientv3.WithPrefix()))
		commit(clientv3.OpDelete("/registry/namespaces/team-7"))
		list := run("list-"+source[0], "undo", "--from="+source[1])
		said := run("undo-"+source[0], "undo", "ns/team-7", "--controllers-stopped", "--from="+source[1])
		if !strings.Contains(list, "namespace/team-7") || !strings.Contains(said, fmt.Sprintf("restored %d of", pods/namespaces+1)) {
			b.Fatal(list, said)
		}
	}
}

func benchmarkPod(namespace string, number int) *corev1.Pod {
	name, now := fmt.Sprintf("web-%d-%d", number/10, number), metav1.Now()
	managed := &metav1.FieldsV1{Raw: []byte("{" + strings.Repeat(`"f:field":{},`, 100) + `"f:last":{}}`)}
	container := corev1.Container{Name: "web", Image: "registry.example.com/team/web:1.2.3"}
	for i := range 40 {
		container.Env = append(container.Env, corev1.EnvVar{Name: fmt.Sprint("SETTING_", i), Value: fmt.Sprint(namespace, ".example.com/", name, "/", i)})
	}
	return &corev1.Pod{
		TypeMeta: metav1.TypeMeta{APIVersion: "v1", Kind: "Pod"},
		ObjectMeta: metav1.ObjectMeta{
			Name: name, Namespace: namespace, UID: types.UID(namespace + name), CreationTimestamp: now,
			OwnerReferences: []metav1.OwnerReference{{Kind: "ReplicaSet", Name: "web", UID: types.UID(fmt.Sprint(namespace, number/10))}},
			ManagedFields: []metav1.ManagedFieldsEntry{
				{Manager: "kube-controller-manager", Time: &now, FieldsV1: managed},
				{Manager: "kubelet", Time: &now, FieldsV1: managed, Subresource: "status"},
			},
		},
		Spec: corev1.PodSpec{Containers: []corev1.Container{container}},
	}
}
