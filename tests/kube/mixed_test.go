package kube

// Under an apiserver, the members of an etcd cluster become Kelson and go back, one at a time. On each way,
// one member is killed. KELSON_SWAP_ROUNDS and KELSON_SWAP_MEMBERS set how often, and with how many.

import (
	"context"
	"math/rand"
	"path/filepath"
	"testing"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

func TestSwapUnderAPIServer(t *testing.T) {
	etcd := binary(t, "ETCD_BIN", "../../target/peers/bin/etcd")
	w := newWorld(t, number(t, "KELSON_SWAP_MEMBERS", 3), withTLS, func(w *world) {
		for _, m := range w.members {
			m.program = etcd
		}
	})
	_, err := w.clients.CoreV1().Namespaces().Create(background(), namespaceNamed(rollingNamespace), metav1.CreateOptions{})
	must(t, err, "create the namespace of the writers")
	f := follow(w, rollingNamespace)
	defer close(f.stop)
	ctx, cancel := context.WithCancel(background())
	defer cancel()
	// A call may fail when its member is killed.
	writers := write(ctx, w, t.Logf)

	random := rand.New(rand.NewSource(1))
	swapAll := func(program string) {
		unlucky := random.Intn(len(w.members))
		for _, index := range random.Perm(len(w.members)) {
			m := w.members[index]
			m.process.terminate(t)
			if m.program = program; program == etcd {
				output(t, w.storeBinary, "export", "--in-place", "--data-dir", filepath.Join(w.dir, m.name))
			}
			must(t, startAgain(ctx, w, m), "swap a member")
			time.Sleep(300 * time.Millisecond)
			if index == unlucky {
				victim := w.members[random.Intn(len(w.members))]
				victim.process.kill()
				must(t, startAgain(ctx, w, victim), "start a killed member")
			}
		}
	}
	rounds := number(t, "KELSON_SWAP_ROUNDS", 1)
	for range rounds {
		swapAll(w.storeBinary)
		output(t, w.storeBinary, "hand-back", w.members[0].name, "--endpoints", w.members[0].url(),
			"--command-timeout=1m", "--cacert", w.pki.caFile, "--cert", w.pki.storeClient.certFile,
			"--key", w.pki.storeClient.keyFile)
		swapAll(etcd)
	}
	cancel()
	acknowledged := writers()
	checkWritten(t, w, f, acknowledged)
	t.Logf("%d rounds with %d members, %d creates", rounds, len(w.members), len(acknowledged))
}
