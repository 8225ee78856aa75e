package kube

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	coordinationv1 "k8s.io/api/coordination/v1"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
)

const (
	floodQuota = 64 << 20
	// floodCompaction is long enough for the loop to fill the quota between two compactions on a slow machine.
	floodCompaction = 20 * time.Second
	// floodLength is how long the floods go on once the quota is full. It exceeds the Lease of the controller manager.
	floodLength = 30 * time.Second
	// floodRecovery covers the two compactions after which the last revision of the flood is gone, and a spare one.
	floodRecovery = 3*floodCompaction + 10*time.Second
	floodNodes    = 5
	// floodCallTimeout is the time that a kubelet gives a renewal of its Lease.
	floodCallTimeout = 10 * time.Second
)

// One client overwrites a large ConfigMap until the quota is full and goes on trying, and another one floods events.
// On Kelson, the control plane must stay operable and recover by itself. On etcd, the test only logs what happens.
func TestFloods(t *testing.T) {
	for _, store := range []string{"kelson", "etcd"} {
		t.Run(store, func(t *testing.T) {
			s := newShop(t, store, "", withQuickElection, func(s *shop) {
				s.storeFlags = []string{fmt.Sprint("--quota-backend-bytes=", floodQuota)}
				s.serverFlags = []string{"--etcd-compaction-interval=" + floodCompaction.String()}
			})
			report := func(what string, err error) {
				t.Helper()
				if err == nil {
					t.Logf("%s: yes", what)
				} else if store == "etcd" {
					t.Logf("%s: no: %v", what, err)
				} else {
					t.Errorf("%s: no: %v", what, err)
				}
			}
			s.awaitControllers()
			deletions := s.prepareDeletions()
			leader, err := s.managerLease()
			must(t, err, "read the Lease of the controller manager")
			stopRenewals := s.renewNodeLeases()
			defer stopRenewals()

			stopFloods := s.startFloods()
			defer stopFloods()
			eventually(t, "the quota is full", s.hasNoSpace)
			full := time.Now()
			for _, deletion := range deletions {
				report(deletion.what+" under the alarm", s.underAlarm(deletion.attempt))
			}
			time.Sleep(time.Until(full.Add(floodLength)))
			stopFloods()

			stopped := time.Now()
			report("all writes succeed after the flood", s.awaitWrites())
			t.Logf("the wait for that took %v", time.Since(stopped).Round(time.Second))
			report("each node Lease is renewed", stopRenewals())
			report("the controller manager keeps its leadership", s.stillLeads(leader))
		})
	}
}

// outcomes counts the calls of concurrent clients.
type outcomes struct {
	sync.Mutex
	calls, failed int
	first         error
}

func (o *outcomes) add(err error) {
	o.Lock()
	defer o.Unlock()
	o.calls++
	if err != nil {
		if o.failed++; o.first == nil {
			o.first = err
		}
	}
}

// startFloods starts both floods, and returns a function that stops them and may be called again.
func (s *shop) startFloods() func() {
	var updates, events outcomes
	var number atomic.Int64
	s.create("default", "ConfigMap", "large", "", "")
	stopUpdates := repeat(1, 10*time.Millisecond, func(ctx context.Context) {
		content := make([]byte, 900<<10)
		rand.Read(content)
		large := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: "large"}, BinaryData: map[string][]byte{"content": content}}
		_, err := s.clients.CoreV1().ConfigMaps("default").Update(ctx, large, metav1.UpdateOptions{})
		updates.add(err)
	})
	// The events outlive the test, so their rate keeps them far below the quota: only history may fill it.
	stopEvents := repeat(8, 25*time.Millisecond, func(ctx context.Context) {
		_, err := s.clients.CoreV1().Events("default").Create(ctx, &corev1.Event{
			ObjectMeta:     metav1.ObjectMeta{Name: fmt.Sprint("flood-", number.Add(1))},
			InvolvedObject: corev1.ObjectReference{Kind: "ConfigMap", Namespace: "default", Name: "large"},
			Reason:         "Flood",
			Message:        "The ConfigMap has been overwritten.",
		}, metav1.CreateOptions{})
		events.add(err)
	})
	return sync.OnceFunc(func() {
		stopUpdates()
		stopEvents()
		s.t.Logf("the floods: %d of %d updates and %d of %d events failed", updates.failed, updates.calls, events.failed, events.calls)
	})
}

// renewNodeLeases stands for the kubelets. The returned function stops them, and reports the failed renewals.
func (s *shop) renewNodeLeases() func() error {
	leases := s.clients.CoordinationV1().Leases(corev1.NamespaceNodeLease)
	var renewals outcomes
	var kubelets []func(context.Context)
	for i := range floodNodes {
		name := fmt.Sprint("node-", i)
		_, err := leases.Create(background(), &coordinationv1.Lease{
			ObjectMeta: metav1.ObjectMeta{Name: name},
			Spec:       coordinationv1.LeaseSpec{HolderIdentity: &name, LeaseDurationSeconds: new(int32(40))},
		}, metav1.CreateOptions{})
		must(s.t, err, "create the Lease of "+name)
		kubelets = append(kubelets, func(context.Context) {
			// A renewal has a context of its own, because stopping the kubelets must not make it fail.
			ctx, cancel := context.WithTimeout(background(), floodCallTimeout)
			defer cancel()
			lease, err := leases.Get(ctx, name, metav1.GetOptions{})
			if err == nil {
				lease.Spec.RenewTime = new(metav1.NowMicro())
				_, err = leases.Update(ctx, lease, metav1.UpdateOptions{})
			}
			renewals.add(err)
		})
	}
	stop := keepDoing(kubelets...)
	return func() error {
		stop()
		if renewals.failed > 0 {
			return fmt.Errorf("%d of %d renewals failed, the first with: %w", renewals.failed, renewals.calls, renewals.first)
		}
		return nil
	}
}

func (s *shop) managerLease() (*coordinationv1.Lease, error) {
	return s.clients.CoordinationV1().Leases("kube-system").Get(background(), "kube-controller-manager", metav1.GetOptions{})
}

// stillLeads checks that the holder of an earlier Lease still renews it. A controller manager exits when it loses
// its leadership, and has another identity after its restart.
func (s *shop) stillLeads(before *coordinationv1.Lease) error {
	lease, err := s.managerLease()
	if err != nil {
		return err
	}
	if holder := *lease.Spec.HolderIdentity; holder != *before.Spec.HolderIdentity {
		return fmt.Errorf("the Lease has passed to %q", holder)
	}
	if age := time.Since(lease.Spec.RenewTime.Time); age > time.Duration(*lease.Spec.LeaseDurationSeconds)*time.Second {
		return fmt.Errorf("the last renewal of the Lease was %v ago", age.Round(time.Second))
	}
	return nil
}

// hasNoSpace returns nil while the alarm NOSPACE is active. It asks for the status, because a list of the alarms is a proposal.
func (s *shop) hasNoSpace(ctx context.Context) error {
	status, err := s.etcd.Status(ctx, s.members[0].url())
	if err == nil && !slices.ContainsFunc(status.Errors, func(text string) bool { return strings.Contains(text, "NOSPACE") }) {
		return fmt.Errorf("there is no alarm, and the store has %d bytes", status.DbSize)
	}
	return err
}

// deletionAttempts is the number of objects that are prepared for each kind of deletion.
const deletionAttempts = 5

// underAlarm makes attempts until one fails, or has the alarm active both before and after it. A compaction may end
// the alarm at any time, and a success without the alarm would prove nothing.
func (s *shop) underAlarm(attempt func(ctx context.Context, number int) error) error {
	for number := range deletionAttempts {
		eventually(s.t, "the quota is full", s.hasNoSpace)
		ctx, cancel := context.WithTimeout(background(), floodCallTimeout)
		err := attempt(ctx, number)
		cancel()
		if err != nil || s.hasNoSpace(background()) == nil {
			return err
		}
	}
	return errors.New("the alarm ended during each attempt")
}

type floodDeletion struct {
	what    string
	attempt func(ctx context.Context, number int) error
}

// prepareDeletions creates the objects for each kind of deletion.
func (s *shop) prepareDeletions() (deletions []floodDeletion) {
	// The function `finish` does what the owner of a terminating object does. It is nil if the object goes at once.
	prepare := func(what, kind, prefix, metadata, fields string, finish func(context.Context, string) error) {
		for number := range deletionAttempts {
			s.create("default", kind, fmt.Sprint(prefix, number), metadata, fields)
		}
		api := s.api(kind, "default")
		deletions = append(deletions, floodDeletion{what, func(ctx context.Context, number int) error {
			name := fmt.Sprint(prefix, number)
			if err := api.Delete(ctx, name, metav1.DeleteOptions{}); err != nil {
				return fmt.Errorf("delete: %w", err)
			}
			if finish != nil {
				if object, err := api.Get(ctx, name, metav1.GetOptions{}); err != nil || object.GetDeletionTimestamp() == nil {
					return errors.Join(errors.New("the object is not terminating"), err)
				}
				if err := finish(ctx, name); err != nil {
					return fmt.Errorf("finish the deletion: %w", err)
				}
			}
			if _, err := api.Get(ctx, name, metav1.GetOptions{}); !apierrors.IsNotFound(err) {
				return errors.Join(errors.New("the object is not gone"), err)
			}
			return nil
		}})
	}
	// Only a pod on a node is deleted gracefully. The node must exist, or the controller manager removes its pods.
	_, err := s.clients.CoreV1().Nodes().Create(background(), &corev1.Node{ObjectMeta: metav1.ObjectMeta{Name: "node-0"}}, metav1.CreateOptions{})
	must(s.t, err, "create the node")
	const containers = `"containers": [{"name": "c", "image": "first"}]`
	prepare("a plain object is deleted", "ConfigMap", "plain-", "", "", nil)
	prepare("a pod without a node is deleted", "Pod", "unbound-", "", `"spec": {`+containers+`}`, nil)
	prepare("a pod is deleted gracefully", "Pod", "bound-", "", `"spec": {"nodeName": "node-0", `+containers+`}`,
		func(ctx context.Context, name string) error {
			return s.api("Pod", "default").Delete(ctx, name, *metav1.NewDeleteOptions(0))
		})
	prepare("an object with a finalizer is deleted", "ConfigMap", "held-", `"finalizers": ["test.example.com/hold"]`, "",
		func(ctx context.Context, name string) error {
			patch := []byte(`{"metadata": {"finalizers": null}}`)
			_, err := s.api("ConfigMap", "default").Patch(ctx, name, types.MergePatchType, patch, metav1.PatchOptions{})
			return err
		})
	return deletions
}

// awaitWrites waits until the alarm has ended, and a large object and an event, which needs a lease, can be created.
func (s *shop) awaitWrites() error {
	write := func() error {
		ctx, cancel := context.WithTimeout(background(), floodCallTimeout)
		defer cancel()
		metadata := metav1.ObjectMeta{GenerateName: "after-"}
		large := &corev1.ConfigMap{ObjectMeta: metadata, Data: map[string]string{"content": strings.Repeat("x", 900<<10)}}
		if _, err := s.clients.CoreV1().ConfigMaps("default").Create(ctx, large, metav1.CreateOptions{}); err != nil {
			return err
		}
		event := &corev1.Event{ObjectMeta: metadata, InvolvedObject: corev1.ObjectReference{Namespace: "default"}}
		if _, err := s.clients.CoreV1().Events("default").Create(ctx, event, metav1.CreateOptions{}); err != nil {
			return err
		}
		alarms, err := s.etcd.AlarmList(ctx)
		if err == nil && len(alarms.Alarms) > 0 {
			return fmt.Errorf("the store has the alarms %v", alarms.Alarms)
		}
		return err
	}
	for deadline := time.Now().Add(floodRecovery); ; time.Sleep(time.Second) {
		if err := write(); err == nil || time.Now().After(deadline) {
			return err
		}
	}
}
