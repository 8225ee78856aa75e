package kube

// Watchers that keep the version of each event in the namespace of the writers. Objects there are only
// created, so a list at the end shows which events there have been.

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

type events struct {
	lock sync.Mutex
	// stored has the events of one watch of the store, which its client resumes.
	stored []int64
	// served has those of each watch of the apiserver, after the version that it began with. The apiserver
	// ends its watches when a member has no leader.
	served [][]int64
}

func recordEvents(ctx context.Context, t *testing.T, w *world) *events {
	e := &events{}
	now, err := w.etcd.Get(ctx, "/registry/health")
	must(t, err, "read the revision")
	prefix := "/registry/configmaps/" + rollingNamespace + "/"
	stream := w.etcd.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(now.Header.Revision))
	go func() {
		for answer := range stream {
			if err := answer.Err(); err != nil && ctx.Err() == nil {
				t.Errorf("the watch of the store ends: %v", err)
			}
			e.lock.Lock()
			for _, event := range answer.Events {
				e.stored = append(e.stored, event.Kv.ModRevision)
			}
			e.lock.Unlock()
		}
	}()
	go func() {
		for ; ctx.Err() == nil; time.Sleep(100 * time.Millisecond) {
			e.watchAPIServer(ctx, w)
		}
	}()
	return e
}

func (e *events) watchAPIServer(ctx context.Context, w *world) {
	api := w.clients.CoreV1().ConfigMaps(rollingNamespace)
	list, err := api.List(ctx, metav1.ListOptions{Limit: 1})
	if err != nil {
		return
	}
	watcher, err := api.Watch(ctx, metav1.ListOptions{ResourceVersion: list.ResourceVersion})
	if err != nil {
		return
	}
	defer watcher.Stop()
	e.lock.Lock()
	e.served = append(e.served, []int64{revision(list.ResourceVersion)})
	seen := &e.served[len(e.served)-1]
	e.lock.Unlock()
	for event := range watcher.ResultChan() {
		object, isObject := event.Object.(*corev1.ConfigMap)
		if !isObject {
			return
		}
		e.lock.Lock()
		*seen = append(*seen, revision(object.ResourceVersion))
		e.lock.Unlock()
	}
}

// check fails if an event was lost or doubled. The writers must have ended.
func (e *events) check(t *testing.T, w *world) {
	var all []int64
	eventually(t, "the watch of the store has each event once", func(ctx context.Context) error {
		list, err := w.clients.CoreV1().ConfigMaps(rollingNamespace).List(ctx, metav1.ListOptions{})
		if err != nil {
			return err
		}
		all = nil
		for _, item := range list.Items {
			all = append(all, revision(item.ResourceVersion))
		}
		slices.Sort(all)
		e.lock.Lock()
		defer e.lock.Unlock()
		if !slices.Equal(e.stored, all) {
			return fmt.Errorf("%d events for %d objects", len(e.stored), len(all))
		}
		return nil
	})
	e.lock.Lock()
	defer e.lock.Unlock()
	count := 0
	for _, watch := range e.served {
		first, _ := slices.BinarySearch(all, watch[0]+1)
		if seen := watch[1:]; !slices.Equal(seen, all[first:min(len(all), first+len(seen))]) {
			t.Errorf("a watch of the apiserver from %d has %v", watch[0], seen)
		}
		count += len(watch) - 1
	}
	if count < len(all)/2 {
		t.Errorf("the watches of the apiserver have only %d of %d events", count, len(all))
	}
	t.Logf("%d events from the store, %d from %d watches of the apiserver", len(all), count, len(e.served))
}

func revision(version string) int64 {
	number, _ := strconv.ParseInt(version, 10, 64)
	return number
}
