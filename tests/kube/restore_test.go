package kube

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// The store goes back to an earlier moment under a running apiserver, twice. An informer has seen the later
// changes, and must end with what is in the store.
func TestKubeRestoreToAMoment(t *testing.T) {
	const namespace = "shop"
	backups := t.TempDir()
	w := newWorld(t, 1, plain, func(w *world) {
		w.members[0].flags = []string{"--backup-to=" + backups, "--backup-lag=1s"}
	})
	_, err := w.clients.CoreV1().Namespaces().Create(background(), namespaceNamed(namespace), metav1.CreateOptions{})
	must(t, err, "create the namespace")
	f := follow(w, namespace)
	defer close(f.stop)
	api := w.clients.CoreV1().ConfigMaps(namespace)
	create := func(name string) string {
		made, err := api.Create(background(), configMap(name, 0), metav1.CreateOptions{})
		must(t, err, "create "+name)
		return made.ResourceVersion
	}
	// An apiserver that has written this key panics if a restore takes it away.
	eventually(t, "the apiserver has written its compaction key", func(ctx context.Context) error {
		found, err := w.etcd.Get(ctx, "compact_rev_key")
		if err == nil && found.Count == 0 {
			return errors.New("it is missing")
		}
		return err
	})
	earlier := create("deleted-later")
	moment := create("changed-later")
	create("created-later")
	must(t, api.Delete(background(), "deleted-later", metav1.DeleteOptions{}), "delete")
	_, err = api.Update(background(), configMap("changed-later", 1), metav1.UpdateOptions{})
	must(t, err, "update")
	f.waitEqual(t, w, namespace)

	// The second restore must not hand out the revisions of the first one again.
	for round, want := range []struct {
		moment string
		keys   int
	}{{moment, 3}, {earlier, 2}} {
		restore(t, w, backups, want.moment)
		create("new-" + strconv.Itoa(round))
		informerEqualsStore(t, w, f, namespace, want.moment, want.keys)
		if out, err := exec.Command(w.storeBinary, "backup", "now", "--endpoints="+w.members[0].url()).CombinedOutput(); err != nil {
			t.Fatalf("make a backup: %v: %s", err, out)
		}
	}
}

// Puts the state at a revision in the place of the only member's data.
func restore(t *testing.T, w *world, backups, moment string) {
	m := w.members[0]
	dataDir := filepath.Join(w.dir, m.name)
	eventually(t, "the moment is restored", func(context.Context) error {
		said, err := exec.Command(w.storeBinary, "backup", "restore", "--from="+backups, "--to-revision="+moment,
			"--name="+m.name, "--data-dir="+dataDir+".restored", "--initial-cluster="+m.name+"="+m.peerURL(),
			"--initial-advertise-peer-urls="+m.peerURL()).CombinedOutput()
		if err != nil {
			return fmt.Errorf("%w: %s", err, said)
		}
		return nil
	})
	m.process.terminate(t)
	must(t, os.RemoveAll(dataDir), "remove the data")
	must(t, os.Rename(dataDir+".restored", dataDir), "put the restored data in place")
	must(t, w.startMember(m), "start on them")
	w.waitStore(t)
	w.waitAPIServer(t)
}

// The first key of the namespace must have been written at the moment.
func informerEqualsStore(t *testing.T, w *world, f *follower, namespace, moment string, keys int) {
	const prefix = "/registry/configmaps/"
	stored, err := w.etcd.Get(background(), prefix+namespace+"/", clientv3.WithPrefix())
	must(t, err, "read the store")
	if len(stored.Kvs) != keys || strconv.FormatInt(stored.Kvs[0].ModRevision, 10) != moment {
		t.Fatalf("the store is not at revision %s: %v", moment, stored.Kvs)
	}
	eventually(t, "the informer has what the store has", func(context.Context) error {
		for _, kv := range stored.Kvs {
			held, exists, _ := f.store.GetByKey(string(kv.Key[len(prefix):]))
			if !exists || revisionOf(t, held.(*corev1.ConfigMap)) != kv.ModRevision {
				return fmt.Errorf("for %s it has %v", kv.Key, held)
			}
		}
		if keys := f.store.ListKeys(); len(keys) != len(stored.Kvs) {
			return fmt.Errorf("it has %v", keys)
		}
		return nil
	})
}
