package kube

// What a user of Kubernetes feels, for `cargo xtask compare kube`. Nothing here asserts a time.

import (
	"bytes"
	"context"
	cryptorand "crypto/rand"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/procfs"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

const (
	// feelTime is the length of one measurement.
	feelTime    = 15 * time.Second
	feelPods    = 50_000
	leaderKills = 5
)

// figures are the rows of the table: a name and a number.
type figures [][2]any

// TestFeel writes its figures as JSON to the file KELSON_FIGURES.
func TestFeel(t *testing.T) {
	var rows figures
	usualCompaction := func(w *world) { w.apiserverFlags = []string{"--etcd-compaction-interval=5m"} }
	t.Run("OneMember", func(t *testing.T) {
		w := newWorld(t, 1, withTLS, usualCompaction)
		rows.measureCalls(t, w, "one member")
		rows.measureRestart(t, w)
	})
	t.Run("ThreeMembers", func(t *testing.T) {
		w := newWorld(t, 3, withTLS, usualCompaction)
		rows.measureCalls(t, w, "three members")
		rows.measureLeaderKills(t, w)
	})
	text, err := json.Marshal(rows)
	must(t, err, "encode the figures")
	must(t, os.WriteFile(os.Getenv("KELSON_FIGURES"), text, 0o600), "write KELSON_FIGURES")
}

// samples are the times of one kind of call.
type samples struct {
	lock  sync.Mutex
	times []time.Duration
}

func (s *samples) add(took time.Duration) {
	s.lock.Lock()
	defer s.lock.Unlock()
	s.times = append(s.times, took)
}

// time measures a call that must succeed.
func (s *samples) time(t *testing.T, call func() error) {
	start := time.Now()
	if err := call(); err != nil {
		t.Error(err)
	}
	s.add(time.Since(start))
}

func (f *figures) addSamples(t *testing.T, name string, s *samples) {
	if len(s.times) == 0 {
		t.Fatalf("%s: no samples", name)
	}
	slices.Sort(s.times)
	millis := func(percent int) float64 { return s.times[len(s.times)*percent/100].Seconds() * 1000 }
	*f = append(*f, [2]any{name + ", median, ms", millis(50)}, [2]any{name + ", p99, ms", millis(99)})
}

// measureCalls has one client that creates and updates config maps, one that watches them, and three each
// that read secrets and a service account, which nobody changes.
func (f *figures) measureCalls(t *testing.T, w *world, where string) {
	const namespace = "feel"
	core := w.clients.CoreV1()
	_, err := core.Namespaces().Create(background(), namespaceNamed(namespace), metav1.CreateOptions{})
	must(t, err, "create the namespace")
	maps, secrets := core.ConfigMaps(namespace), core.Secrets(namespace)
	secret := &corev1.Secret{ObjectMeta: metav1.ObjectMeta{Name: "quiet"}}
	_, err = secrets.Create(background(), secret, metav1.CreateOptions{})
	must(t, err, "create a secret")
	accounts := core.ServiceAccounts(namespace)
	account := &corev1.ServiceAccount{ObjectMeta: metav1.ObjectMeta{Name: "quiet"}}
	_, err = accounts.Create(background(), account, metav1.CreateOptions{})
	must(t, err, "create a service account")

	var list, get, consistentGet, create, update, event samples
	watcher, err := maps.Watch(background(), metav1.ListOptions{})
	must(t, err, "watch")
	var watching sync.WaitGroup
	watching.Go(func() {
		for change := range watcher.ResultChan() {
			if object, ok := change.Object.(*corev1.ConfigMap); ok {
				if sent, err := time.Parse(time.RFC3339Nano, object.Data["sent"]); err == nil {
					event.add(time.Since(sent))
				}
			}
		}
	})
	var store []*process
	for _, member := range w.members {
		store = append(store, member.process)
	}
	apiserverBefore, storeBefore := cpuSeconds(t, w.apiserver), cpuSeconds(t, store...)
	count := 0
	stopWriter := repeat(1, 4*time.Millisecond, func(context.Context) {
		count++
		object := configMap(fmt.Sprintf("feel-%06d", count), count)
		create.time(t, func() (err error) {
			object, err = maps.Create(background(), object, metav1.CreateOptions{})
			return err
		})
		update.time(t, func() error {
			object.Data = map[string]string{"sent": time.Now().Format(time.RFC3339Nano)}
			_, err := maps.Update(background(), object, metav1.UpdateOptions{})
			return err
		})
	})
	stopReaders := repeat(3, 0, func(context.Context) {
		// At random moments, so that the lists do not fall into step with the apiserver's progress requests.
		time.Sleep(rand.N(200 * time.Millisecond))
		list.time(t, func() error {
			_, err := secrets.List(background(), metav1.ListOptions{})
			return err
		})
		get.time(t, func() error {
			_, err := secrets.Get(background(), secret.Name, metav1.GetOptions{})
			return err
		})
	})
	// The get above follows a list, which has brought the apiserver's cache up to date. This one waits for it.
	stopGetters := repeat(3, 0, func(context.Context) {
		time.Sleep(rand.N(200 * time.Millisecond))
		consistentGet.time(t, func() error {
			_, err := accounts.Get(background(), account.Name, metav1.GetOptions{})
			return err
		})
	})
	time.Sleep(feelTime)
	stopGetters()
	stopReaders()
	stopWriter()
	watcher.Stop()
	watching.Wait()
	f.addSamples(t, where+": consistent list", &list)
	f.addSamples(t, where+": get", &get)
	f.addSamples(t, where+": consistent get", &consistentGet)
	f.addSamples(t, where+": create", &create)
	f.addSamples(t, where+": update", &update)
	f.addSamples(t, where+": from an update to its event", &event)
	micros := 1e6 / float64(len(list.times)+len(get.times)+len(consistentGet.times)+len(create.times)+len(update.times))
	name := where + ": processor time per call, us, "
	*f = append(*f,
		[2]any{name + "apiserver", (cpuSeconds(t, w.apiserver) - apiserverBefore) * micros},
		[2]any{name + "store", (cpuSeconds(t, store...) - storeBefore) * micros})
}

// cpuSeconds is the processor time that these processes have used so far.
func cpuSeconds(t *testing.T, processes ...*process) (sum float64) {
	for _, p := range processes {
		proc, err := procfs.NewProc(p.command.Process.Pid)
		must(t, err, "find "+p.program)
		stat, err := proc.Stat()
		must(t, err, "read the processor time of "+p.program)
		sum += stat.CPUTime()
	}
	return sum
}

// measureRestart copies one pod of 7 kB in the store, because the apiserver would need minutes for them. Each
// copy has 2 kB of random text, so that it packs no better than a real pod.
func (f *figures) measureRestart(t *testing.T, w *world) {
	const name = "pod-000000"
	const key = "/registry/pods/feel/" + name
	own := strings.Repeat("?", 80*len(cryptorand.Text()))
	pod := &corev1.Pod{
		ObjectMeta: metav1.ObjectMeta{Name: name, Annotations: map[string]string{"own": own}},
		Spec:       corev1.PodSpec{Containers: []corev1.Container{{Name: "app", Image: "app"}}},
	}
	for i := range 40 {
		variable := corev1.EnvVar{Name: fmt.Sprintf("SETTING_%02d", i), Value: "the same in all pods"}
		pod.Spec.Containers[0].Env = append(pod.Spec.Containers[0].Env, variable)
	}
	pods := w.clients.CoreV1().Pods("feel")
	_, err := pods.Create(background(), pod, metav1.CreateOptions{})
	must(t, err, "create a pod")
	stored, err := w.etcd.Get(background(), key)
	must(t, err, "read the pod")
	t.Logf("a pod has %d bytes", len(stored.Kvs[0].Value))
	w.apiserver.kill()
	parallel(t, 64, feelPods, func(i int) error {
		var text []byte
		for len(text) < len(own) {
			text = append(text, cryptorand.Text()...)
		}
		copyName := fmt.Sprintf("pod-%06d", i)
		value := bytes.ReplaceAll(stored.Kvs[0].Value, []byte(name), []byte(copyName))
		value = bytes.Replace(value, []byte(own), text, 1)
		_, err := w.etcd.Put(background(), strings.Replace(key, name, copyName, 1), string(value))
		return err
	})
	start := time.Now()
	w.startAPIServer(t)
	w.waitAPIServer(t)
	*f = append(*f, [2]any{"one member: apiserver ready with 50,000 pods, s", time.Since(start).Seconds()})
	_, err = pods.Get(background(), fmt.Sprintf("pod-%06d", feelPods-1), metav1.GetOptions{})
	must(t, err, "get the last pod")
}

// measureLeaderKills reports the longest time without an acknowledged create.
func (f *figures) measureLeaderKills(t *testing.T, w *world) {
	_, err := w.clients.CoreV1().Namespaces().Create(background(), namespaceNamed(rollingNamespace), metav1.CreateOptions{})
	must(t, err, "create the namespace")
	ctx, cancel := context.WithCancel(background())
	writer := &swapper{world: w}
	wait := writer.write(ctx)
	defer func() { cancel(); wait() }()
	var spans []time.Duration
	for range leaderKills {
		var leader *member
		eventually(t, "a member leads", func(ctx context.Context) error {
			for _, m := range w.members {
				status, err := m.client.Status(ctx, m.url())
				if err == nil && status.Leader == status.Header.MemberId {
					leader = m
					return nil
				}
			}
			return fmt.Errorf("no leader")
		})
		killed := time.Now()
		leader.process.kill()
		time.Sleep(feelTime / 2)
		spans = append(spans, writer.longestSilence(killed))
		must(t, w.startMember(leader), "start the member again")
		must(t, waitBack(ctx, leader), "wait for the member")
	}
	slices.Sort(spans)
	*f = append(*f,
		[2]any{"three members: no create after the leader is killed, median, s", spans[leaderKills/2].Seconds()},
		[2]any{"three members: no create after the leader is killed, longest, s", slices.Max(spans).Seconds()},
	)
}
