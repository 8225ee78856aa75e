package kube

// A stacked control plane: each of three apiservers knows only the member beside it.

import (
	"context"
	"fmt"
	"os/exec"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"testing"
	"time"

	coordinationv1 "k8s.io/api/coordination/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/kubernetes"
)

const (
	faultLength = 10 * time.Second
	// What leader election gives one request. A controller loses its lease after twice as long.
	renewTimeout = 5 * time.Second
)

func TestFailover(t *testing.T) {
	beside := func(w *world, i int) { w.onlyStore = w.members[i].url() }
	w := newWorld(t, 3, withTLS, func(w *world) { beside(w, 0) })
	servers := []*kubernetes.Clientset{w.clients}
	for i, port := range freePorts(t, 2) {
		beside(w, i+1)
		server := w.launchAPIServer(t, fmt.Sprintf("apiserver-%d.log", i+1), port, fmt.Sprintf("192.0.2.%d", i+2))
		t.Cleanup(server.kill)
		w.waitReady(t, server, port)
		servers = append(servers, kubernetes.NewForConfigOrDie(w.configFor(port)))
	}
	for _, fault := range []struct {
		name string
		// The distance of the faulty member from the leader.
		step    int
		stops   bool
		inflict func(*testing.T, *member)
	}{
		{"follower-disk-slow", 1, false, delaySyncs("300ms")},
		{"follower-disk-hung", 1, false, delaySyncs("100s")},
		{"leader-disk-hung", 0, false, delaySyncs("100s")},
		{"leader-starved", 0, false, stopFor(300 * time.Millisecond)},
		{"leader-frozen", 0, true, stopFor(faultLength)},
		{"leader-killed", 0, true, func(_ *testing.T, m *member) { m.process.kill(); time.Sleep(faultLength) }},
	} {
		t.Run(fault.name, func(t *testing.T) {
			faulty := (settledLeader(t, w) + fault.step) % len(servers)
			ctx, cancel := context.WithCancel(background())
			var users sync.WaitGroup
			defer users.Wait()
			defer cancel()
			for i, server := range servers {
				if i != faulty || !fault.stops {
					users.Go(func() {
						if err := holdLeases(ctx, server, w.members[i], fmt.Sprintf("%s-%d", fault.name, i)); err != nil {
							t.Errorf("apiserver %d, with a fault at %d: %v", i, faulty, err)
						}
					})
				}
			}
			time.Sleep(time.Second)
			fault.inflict(t, w.members[faulty])
		})
	}
}

func settledLeader(t *testing.T, w *world) int {
	for _, m := range w.members {
		must(t, waitBack(background(), m), "wait for "+m.name)
	}
	leader := slices.IndexFunc(w.members, func(m *member) bool {
		status, err := m.client.Status(background(), m.url())
		return err == nil && status.Leader == status.Header.MemberId
	})
	if leader < 0 {
		t.Fatal("nobody leads")
	}
	return leader
}

// holdLeases renews, lists and watches a Lease object, and renews a lease of the store, until ctx ends.
func holdLeases(ctx context.Context, server *kubernetes.Clientset, m *member, name string) error {
	api, own := server.CoordinationV1().Leases("default"), metav1.ListOptions{FieldSelector: "metadata.name=" + name}
	lease, err := api.Create(background(), &coordinationv1.Lease{ObjectMeta: metav1.ObjectMeta{Name: name}}, metav1.CreateOptions{})
	if err != nil {
		return err
	}
	watcher, err := api.Watch(background(), metav1.ListOptions{FieldSelector: own.FieldSelector, ResourceVersion: lease.ResourceVersion})
	if err != nil {
		return err
	}
	defer watcher.Stop()
	granted, err := m.client.Grant(background(), 5)
	renew := func() error {
		call, cancel := context.WithTimeout(background(), renewTimeout)
		defer cancel()
		lease.Spec.RenewTime = &metav1.MicroTime{Time: time.Now()}
		if lease, err = api.Update(call, lease, metav1.UpdateOptions{}); err != nil {
			return err
		}
		if _, err := api.List(call, own); err != nil {
			return err
		}
		select {
		case event := <-watcher.ResultChan():
			if event.Type != watch.Modified || event.Object.(metav1.Object).GetResourceVersion() != lease.ResourceVersion {
				return fmt.Errorf("the watch got %v instead of version %s", event, lease.ResourceVersion)
			}
		case <-call.Done():
			return fmt.Errorf("the watch lacks version %s", lease.ResourceVersion)
		}
		_, err := m.client.KeepAliveOnce(call, granted.ID)
		return err
	}
	for ; err == nil && ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
		err = renew()
	}
	return err
}

func delaySyncs(delay string) func(*testing.T, *member) {
	return func(t *testing.T, m *member) {
		ctx, cancel := context.WithTimeout(background(), faultLength)
		defer cancel()
		text, err := exec.CommandContext(ctx, "strace", "-fqq", "--trace=fsync,fdatasync", "--inject=fsync,fdatasync:delay_enter="+delay,
			"--attach="+strconv.Itoa(m.process.command.Process.Pid)).CombinedOutput()
		if ctx.Err() == nil || len(text) == 0 {
			t.Fatalf("strace has delayed no sync: %v: %s", err, text)
		}
	}
}

// stopFor lets a member run for only 30 ms between pauses of this length.
func stopFor(pause time.Duration) func(*testing.T, *member) {
	return func(t *testing.T, m *member) {
		for start := time.Now(); time.Since(start) < faultLength; time.Sleep(30 * time.Millisecond) {
			must(t, m.process.command.Process.Signal(syscall.SIGSTOP), "stop "+m.name)
			time.Sleep(pause)
			must(t, m.process.command.Process.Signal(syscall.SIGCONT), "continue "+m.name)
		}
	}
}
