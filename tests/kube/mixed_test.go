package kube

// Under an apiserver, the members of an etcd cluster become Kelson and go back, one at a time. On each way,
// a kill, a partition or a power cut follows the start of one member. KELSON_SWAP_ROUNDS and
// KELSON_SWAP_MEMBERS set how often, and with how many.

import (
	"context"
	"fmt"
	"math/rand"
	"slices"
	"sync"
	"testing"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// swapper changes the programs of a world's members.
type swapper struct {
	*world
	t       *testing.T
	etcdBin string
	random  *rand.Rand
	network network
	faults  map[string]int
	// healthy and silent have the times of the swaps that no fault has followed.
	healthy, silent []time.Duration
	lock            sync.Mutex
	writes          []time.Time
}

func TestSwapUnderAPIServer(t *testing.T) {
	if !hasOwnMounts(t) {
		return
	}
	size, rounds := number(t, "KELSON_SWAP_MEMBERS", 3), number(t, "KELSON_SWAP_ROUNDS", 1)
	s := &swapper{
		t: t, etcdBin: binary(t, "ETCD_BIN", "../../target/peers/bin/etcd"),
		random: rand.New(rand.NewSource(int64(size))), faults: map[string]int{},
	}
	s.world = newWorld(t, size, withTLS, func(w *world) {
		withImages(t, w)
		s.network.relayAll(t, w)
		// A watch of a stopped etcd must still find its revision when it is resumed.
		w.apiserverFlags = []string{"--etcd-compaction-interval=30s"}
		for _, m := range w.members {
			m.program = s.etcdBin
		}
	})
	_, err := s.clients.CoreV1().Namespaces().Create(background(), namespaceNamed(rollingNamespace), metav1.CreateOptions{})
	must(t, err, "create the namespace of the writers")
	f := follow(s.world, rollingNamespace)
	defer close(f.stop)
	watched := recordEvents(t.Context(), t, s.world)
	ctx, cancel := context.WithCancel(background())
	defer cancel()
	writers := s.write(ctx)

	for range rounds {
		s.swapAll(s.storeBinary)
		s.swapAll(s.etcdBin)
	}
	cancel()
	acknowledged := writers()
	checkWritten(t, s.world, f, acknowledged)
	watched.check(t, s.world)
	t.Logf("%d rounds with %d members, %d creates, faults: %v", rounds, size, len(acknowledged), s.faults)
	t.Logf("start to healthy: %s; no write: %s", spread(s.healthy), spread(s.silent))
}

// write begins a create every 50 ms, whether the earlier ones have ended or not, as independent clients
// do. The function that it returns waits for them and gives the version of each object.
func (s *swapper) write(ctx context.Context) func() map[string]string {
	api := s.clients.CoreV1().ConfigMaps(rollingNamespace)
	acknowledged := map[string]string{}
	var group sync.WaitGroup
	group.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			group.Go(func() {
				object := configMap(fmt.Sprintf("swap-%06d", i), i)
				// A call may fail when its member stops.
				if created, err := api.Create(background(), object, metav1.CreateOptions{}); err == nil {
					s.lock.Lock()
					defer s.lock.Unlock()
					acknowledged[created.Name] = created.ResourceVersion
					s.writes = append(s.writes, time.Now())
				}
			})
			time.Sleep(50 * time.Millisecond)
		}
	})
	return func() map[string]string {
		group.Wait()
		return acknowledged
	}
}

// swapAll gives all members another program, within their rollback windows.
func (s *swapper) swapAll(program string) {
	unlucky := s.random.Intn(len(s.members))
	for index, m := range s.members {
		stopped := time.Now()
		m.process.terminate(s.t)
		m.program = program
		started := time.Now()
		must(s.t, s.startMember(m), "start "+m.name)
		if index == unlucky {
			time.Sleep(time.Duration(s.random.Intn(1500)) * time.Millisecond)
			s.strike()
		} else {
			must(s.t, waitBack(background(), m), "swap a member")
			s.healthy = append(s.healthy, time.Since(started))
			s.silent = append(s.silent, s.longestSilence(stopped))
			s.t.Logf("%s runs %s after %v; no write for %v", m.name, program, s.healthy[len(s.healthy)-1],
				s.silent[len(s.silent)-1])
		}
		eventually(s.t, "all members have the same hash", s.sameHash)
	}
}

// strike hits one member, a majority or all, and returns when all serve again.
func (s *swapper) strike() {
	victims := slices.Clone(s.members)
	s.random.Shuffle(len(victims), func(a, b int) { victims[a], victims[b] = victims[b], victims[a] })
	victims = victims[:[]int{1, 1, len(victims)/2 + 1, len(victims)}[s.random.Intn(4)]]
	fault := []string{"kill", "partition", "power cut"}[s.random.Intn(3)]
	s.faults[fault]++
	s.t.Logf("%s of %d members, first %s", fault, len(victims), victims[0].name)
	switch fault {
	case "kill":
		for _, m := range victims {
			m.process.kill()
		}
	case "partition":
		must(s.t, s.network.isolate(victims, 3*time.Second), "cut members off")
		victims = nil
	default:
		cutPower(s.t, s.world, victims)
	}
	for _, m := range victims {
		must(s.t, s.startMember(m), "start "+m.name)
	}
	for _, m := range s.members {
		must(s.t, waitBack(background(), m), "recover from a "+fault)
	}
}

func (s *swapper) sameHash(ctx context.Context) error {
	written, err := s.etcd.Put(ctx, "/same", "x")
	if err != nil {
		return err
	}
	// A hash covers the revisions since the last compaction, which members may be about to apply.
	hashes := map[int64]uint32{}
	for _, m := range s.members {
		if _, err := m.client.Get(ctx, "/same"); err != nil {
			return err
		}
		answer, err := m.client.HashKV(ctx, m.url(), written.Header.Revision)
		if err != nil {
			return err
		}
		if other, is := hashes[answer.CompactRevision]; is && other != answer.Hash {
			s.t.Fatalf("%s has another hash at revision %d", m.name, written.Header.Revision)
		}
		hashes[answer.CompactRevision] = answer.Hash
	}
	if len(hashes) > 1 {
		return fmt.Errorf("the members are compacted differently: %v", hashes)
	}
	return nil
}

// longestSilence is the longest time since `from` in which no create was acknowledged.
func (s *swapper) longestSilence(from time.Time) (longest time.Duration) {
	s.lock.Lock()
	defer s.lock.Unlock()
	later := time.Now()
	for _, at := range slices.Backward(s.writes) {
		if at.Before(from) {
			break
		}
		longest, later = max(longest, later.Sub(at)), at
	}
	return max(longest, later.Sub(from))
}

func spread(times []time.Duration) string {
	slices.Sort(times)
	return fmt.Sprintf("median %.2f s, max %.2f s", times[len(times)/2].Seconds(), slices.Max(times).Seconds())
}
