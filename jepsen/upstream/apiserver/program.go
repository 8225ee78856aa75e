// Starts the program in KELSON_BIN where the tests of k8s.io/apiserver would embed an etcd. Copy this
// file to pkg/storage/etcd3/testserver of that module (see README.md).

package testserver

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/server/v3/embed"
)

// startProgram runs one member until the test ends, and returns its endpoints. It passes on each
// setting that a test of pkg/storage changes.
func startProgram(t testing.TB, cfg *embed.Config) []string {
	t.Helper()
	client, peer := cfg.ListenClientUrls[0], cfg.ListenPeerUrls[0]
	member := exec.Command(os.Getenv("KELSON_BIN"),
		"--name="+cfg.Name,
		"--data-dir="+cfg.Dir,
		"--listen-client-urls="+client.String(),
		"--advertise-client-urls="+client.String(),
		"--listen-peer-urls="+peer.String(),
		"--initial-advertise-peer-urls="+peer.String(),
		"--initial-cluster="+cfg.InitialCluster,
		"--cert-file="+cfg.ClientTLSInfo.CertFile,
		"--key-file="+cfg.ClientTLSInfo.KeyFile,
		"--trusted-ca-file="+cfg.ClientTLSInfo.TrustedCAFile,
		fmt.Sprint("--unsafe-no-fsync=", cfg.UnsafeNoFsync),
		fmt.Sprint("--quota-backend-bytes=", cfg.QuotaBackendBytes),
		fmt.Sprint("--watch-progress-notify-interval=", cfg.WatchProgressNotifyInterval),
	)
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	member.Stdout, member.Stderr = log, log
	logged := func() []byte {
		text, err := os.ReadFile(log.Name())
		if err != nil {
			t.Fatal(err)
		}
		return text
	}
	// A test that panics runs no cleanup.
	member.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := member.Start(); err != nil {
		t.Fatalf("start the program in KELSON_BIN: %v", err)
	}
	ended := make(chan struct{})
	go func() {
		_ = member.Wait()
		close(ended)
	}()
	t.Cleanup(func() {
		_ = member.Process.Kill()
		<-ended
		if member.ProcessState.Sys().(syscall.WaitStatus).Signal() != syscall.SIGKILL {
			t.Errorf("the member ended by itself: %v", member.ProcessState)
		}
		if t.Failed() {
			t.Logf("the member's log:\n%s", logged())
		}
	})
	for begun := time.Now(); time.Since(begun) < time.Minute; time.Sleep(10 * time.Millisecond) {
		// An open port is not enough: some tests give their first call only a moment.
		if bytes.Contains(logged(), []byte("ready to serve client requests")) {
			return []string{client.String()}
		}
		select {
		case <-ended:
			t.FailNow()
		default:
		}
	}
	t.Fatal("the member is not ready after a minute")
	return nil
}
