package kube

// Three members of etcd that kubeadm set up become Kelson and go back, with the steps of docs/INSTALL.md,
// under a real kubelet and under writes. KELSON_SWAP_ROUNDS sets the number of rounds (default: 4).

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io/fs"
	"math/rand"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// controlPlane is a member of etcd as kubeadm sets it up on a control plane node. The three of them share
// one kubelet, so the names, addresses, probed ports and folders differ.
type controlPlane struct {
	name, address, manifest, dataDir, pki string
	client                                *clientv3.Client
	round                                 int
}

const clusterConfig = `
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
nodeRegistration: {name: %[1]s, criSocket: "unix://` + socket + `"}
localAPIEndpoint: {advertiseAddress: %[2]s}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: %[3]s
certificatesDir: %[4]s
etcd:
  local:
    dataDir: %[5]s
    imageRepository: localhost
    imageTag: 3.7.4-0
    # On one machine, a member seems to call from the address of the member that it calls.
    peerCertSANs: [203.0.113.1, 203.0.113.2, 203.0.113.3]
    extraArgs:
    - {name: listen-client-urls, value: "https://%[2]s:2379"}
    - {name: listen-metrics-urls, value: "http://%[2]s:%[6]d"}
`

func TestSwapUnderKubelet(t *testing.T) {
	if !isOnNode(t) {
		return
	}
	n := startNode(t)
	members := startEtcd(t)
	l := startLoad(t, members)
	for round := range swapRounds(t) {
		n.swapAndBack(t, members, l, round)
	}
	l.finish(t)
	n.stopAll(t, members)
}

// The way of `kubeadm upgrade`, which changes one member and waits. Releases until spring 2026 want all
// members to be healthy. They give up after some minutes, copy their backup into the data directory, and put
// the old manifest back. Newer ones go on to the next member.
func TestUpgradeUnderKubelet(t *testing.T) {
	if !isOnNode(t) {
		return
	}
	n := startNode(t)
	members := startEtcd(t)
	l := startLoad(t, members)
	n.beginRound()
	first := members[0]
	output(t, "cp", "-r", first.dataDir, "/etc/kubernetes/kubeadm-backup-etcd")
	first.setImage(t, first.manifest, kelsonImage)
	since, killed := n.waitKilled(t, first)
	t.Logf("the kubelet killed a container that was not ready after %v", killed.Sub(since))
	output(t, "cp", "-r", "/etc/kubernetes/kubeadm-backup-etcd", first.dataDir)
	first.setImage(t, first.manifest, etcdImage)
	first.waitServes(t)
	t.Logf("first attempt undone: %s", l.check(t, first))

	n.beginRound()
	for _, m := range members {
		m.setImage(t, m.manifest, kelsonImage)
		time.Sleep(time.Minute)
	}
	for _, m := range members {
		m.waitServes(t)
	}
	t.Logf("all run Kelson: %s", l.check(t, first))
	moved := n.goBack(t, members)
	for _, m := range members {
		m.waitServes(t)
	}
	t.Logf("back from %d members: %s", moved, l.check(t, first))
	l.finish(t)
	n.stopAll(t, members)
}

func swapRounds(t *testing.T) int {
	text := os.Getenv("KELSON_SWAP_ROUNDS")
	if text == "" {
		return 4
	}
	count, err := strconv.Atoi(text)
	must(t, err, "read KELSON_SWAP_ROUNDS")
	return count
}

// startEtcd starts one member, and then adds the others, as `kubeadm init` and `kubeadm join` do.
func startEtcd(t *testing.T) []*controlPlane {
	t.Helper()
	var members []*controlPlane
	cluster, state := "", ""
	version := strings.TrimSpace(output(t, "kubeadm", "version", "-o", "short"))
	for i := range 3 {
		name := fmt.Sprintf("m%d", i)
		m := &controlPlane{
			name: name, address: fmt.Sprintf("203.0.113.%d", i+1),
			manifest: filepath.Join(manifests, name+".yaml"),
			dataDir:  "/var/lib/etcd-" + name, pki: "/etc/kubernetes/pki-" + name,
		}
		url := "https://" + m.address + ":2380"
		if i > 0 {
			eventually(t, "etcd adds "+name, func(ctx context.Context) error {
				_, err := members[0].client.MemberAdd(ctx, []string{url})
				return err
			})
			must(t, os.MkdirAll(m.pki+"/etcd", 0o700), "make "+m.pki)
			output(t, "cp", members[0].pki+"/etcd/ca.crt", members[0].pki+"/etcd/ca.key", m.pki+"/etcd")
			cluster, state = cluster+",", "    - {name: initial-cluster-state, value: existing}\n"
		}
		cluster += name + "=" + url
		config := fmt.Sprintf(clusterConfig, name, m.address, version, m.pki, m.dataDir, 2381+i) +
			fmt.Sprintf("    - {name: initial-cluster, value: %q}\n", cluster) + state
		must(t, os.WriteFile("/etc/kubeadm.yaml", []byte(config), 0o600), "write the config")
		for _, phase := range []string{
			"certs etcd-ca", "certs etcd-server", "certs etcd-peer", "certs etcd-healthcheck-client",
		} {
			words := append([]string{"init", "phase"}, strings.Fields(phase)...)
			output(t, "kubeadm", append(words, "--config", "/etc/kubeadm.yaml")...)
		}
		output(t, "kubeadm", "init", "phase", "etcd", "local", "--config", "/etc/kubeadm.yaml")
		output(t, "sed", "-i", "0,/  name: etcd/s//  name: "+name+"/", "/etc/kubernetes/manifests/etcd.yaml")
		output(t, "mv", "/etc/kubernetes/manifests/etcd.yaml", m.manifest)
		members = append(members, m)
		m.client = m.connect(t, m)
		m.waitServes(t)
	}
	return members
}

func (m *controlPlane) connect(t *testing.T, members ...*controlPlane) *clientv3.Client {
	t.Helper()
	pair, err := tls.LoadX509KeyPair(m.pki+"/etcd/healthcheck-client.crt", m.pki+"/etcd/healthcheck-client.key")
	must(t, err, "load the client certificate")
	authority, err := os.ReadFile(m.pki + "/etcd/ca.crt")
	must(t, err, "read the CA")
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authority)
	config := clientv3.Config{
		TLS:         &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{pair}},
		DialTimeout: 10 * time.Second, DialKeepAliveTime: 5 * time.Second, Logger: zap.NewNop(),
	}
	for _, member := range members {
		config.Endpoints = append(config.Endpoints, "https://"+member.address+":2379")
	}
	client, err := clientv3.New(config)
	must(t, err, "connect to "+m.name)
	t.Cleanup(func() { client.Close() })
	return client
}

func (m *controlPlane) waitServes(t *testing.T) {
	t.Helper()
	eventually(t, m.name+" serves", func(ctx context.Context) error {
		_, err := m.client.Get(ctx, "load")
		return err
	})
}

func (m *controlPlane) setImage(t *testing.T, path, image string) {
	t.Helper()
	// The label makes it another pod in each round. The kubelet takes a pod that comes back again and again
	// for one that crashes, and lets it wait for minutes.
	output(t, "sed", "-i", fmt.Sprintf("s#image: .*#image: %s#; s#tier: .*#tier: round-%d#", image, m.round), path)
}

// swapAndBack changes one, two or three members, and goes back at a random moment.
func (n *node) swapAndBack(t *testing.T, members []*controlPlane, l *load, round int) {
	t.Helper()
	begin := time.Now()
	random := rand.New(rand.NewSource(int64(round)))
	pause := func(most int) time.Duration { return time.Duration(random.Intn(most * int(time.Second))) }
	n.beginRound()
	for _, m := range members {
		m.round = round
	}
	changed := min(3, 1+round%4)
	var order []*controlPlane
	for _, index := range random.Perm(3)[:changed] {
		if len(order) > 0 {
			time.Sleep(pause(10))
		}
		members[index].setImage(t, members[index].manifest, kelsonImage)
		order = append(order, members[index])
	}
	// The kubelet takes ten seconds or more to replace a pod. Of several, some shall not be replaced yet.
	wait := pause(20 * changed)
	if changed == 1 {
		wait += 20 * time.Second
	}
	time.Sleep(wait)

	moved := 0
	if changed == 1 && random.Intn(2) == 0 {
		order[0].setImage(t, order[0].manifest, etcdImage)
	} else {
		moved = n.goBack(t, members)
	}
	for _, m := range members {
		m.waitServes(t)
	}
	t.Logf("round %d: back %v after the change of %d, when Kelson ran on %d and had replaced etcd's files on %d; "+
		"%s; %v", round, wait.Round(time.Millisecond), changed, n.count(), moved, l.check(t, members[round%3]),
		time.Since(begin).Round(time.Second))
}

func (n *node) stopAll(t *testing.T, members []*controlPlane) {
	t.Helper()
	for _, m := range members {
		output(t, "mv", m.manifest, "/etc/kubernetes")
	}
	n.waitStopped(t)
}

// goBack follows the steps of the page. It returns on how many members Kelson had replaced etcd's files.
func (n *node) goBack(t *testing.T, members []*controlPlane) (moved int) {
	t.Helper()
	n.stopAll(t, members)
	moved = n.checkFiles(t, members)
	if moved > 0 {
		n.startAll(t, members, kelsonImage)
		n.stopAll(t, members)
		if all := n.checkFiles(t, members); all != len(members) {
			t.Fatalf("Kelson serves on all members, and has replaced etcd's files on %d", all)
		}
		export(t, members)
	}
	n.startAll(t, members, etcdImage)
	return moved
}

func (n *node) startAll(t *testing.T, members []*controlPlane, image string) {
	t.Helper()
	for _, m := range members {
		aside := "/etc/kubernetes/" + filepath.Base(m.manifest)
		m.setImage(t, aside, image)
		output(t, "mv", aside, m.manifest)
	}
	for _, m := range members {
		m.waitServes(t)
	}
}

// checkFiles checks that Kelson has changed no file of etcd. It returns on how many members it has replaced them.
func (n *node) checkFiles(t *testing.T, members []*controlPlane) (moved int) {
	t.Helper()
	for _, m := range members {
		files := m.dataDir + "/member"
		if _, err := os.Stat(m.dataDir + "/member.etcd"); err == nil {
			files = m.dataDir + "/member.etcd"
			moved++
		}
		if since, runs := n.kelsonSince(m.name); runs {
			if path, at := newest(t, files); at.After(since) {
				t.Fatalf("%s changed at %v, and Kelson runs since %v", path, at, since)
			}
		}
	}
	return moved
}

// export writes the data of the most advanced member for an etcd, and gives them to all members.
func export(t *testing.T, members []*controlPlane) {
	t.Helper()
	tool := func(words ...string) string {
		run := []string{"-n", "k8s.io", "run", "--rm", "--mount",
			"type=bind,src=/var/lib,dst=/var/lib,options=rbind:rw", kelsonImage, "back", "etcdutl"}
		return output(t, "ctr", append(run, words...)...)
	}
	source, highest := "", -1
	for _, m := range members {
		// A warning may come before the line with the numbers.
		said := strings.Split(strings.TrimSpace(tool("hashkv", "--data-dir", m.dataDir)), "\n")
		revision, err := strconv.Atoi(strings.TrimSpace(strings.Split(said[len(said)-1], ",")[1]))
		must(t, err, "read the revision")
		if revision > highest {
			source, highest = m.dataDir, revision
		}
	}
	tool("export", "--data-dir", source, "--to", "/var/lib/etcd-back", "--each-member")
	for _, m := range members {
		output(t, "rm", "-r", m.dataDir+"/member.etcd", m.dataDir+"/member")
		output(t, "mv", "/var/lib/etcd-back/"+m.name+"/member", m.dataDir)
	}
	output(t, "rm", "-r", "/var/lib/etcd-back")
}

// newest finds the last change below a folder. The folder itself changes when it is renamed.
func newest(t *testing.T, folder string) (last string, at time.Time) {
	t.Helper()
	must(t, filepath.WalkDir(folder, func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := entry.Info()
		if err != nil {
			return err
		}
		changed := info.ModTime()
		if path != folder {
			changed = time.Unix(info.Sys().(*syscall.Stat_t).Ctim.Unix())
		}
		if changed.After(at) {
			last, at = path, changed
		}
		return nil
	}), "read "+folder)
	return last, at
}

// The base is large enough for a takeover to last a while.
const baseWrites, baseKeys = 500, 100

// load writes new keys all the time, and knows which writes were acknowledged.
type load struct {
	stop  context.CancelFunc
	group sync.WaitGroup

	lock   sync.Mutex
	writes map[string]acknowledged
}

type acknowledged struct {
	revision int64
	at       time.Time
}

func startLoad(t *testing.T, members []*controlPlane) *load {
	t.Helper()
	client := members[0].connect(t, members...)
	value := strings.Repeat("x", 1024)
	for batch := range baseWrites {
		var puts []clientv3.Op
		for i := range baseKeys {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("base/%03d/%02d", batch, i), value))
		}
		_, err := client.Txn(background()).Then(puts...).Commit()
		must(t, err, "write the base")
	}
	ctx, stop := context.WithCancel(background())
	l := &load{stop: stop, writes: map[string]acknowledged{}}
	for writer := range 4 {
		l.group.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				key := fmt.Sprintf("load/%d/%06d", writer, i)
				attempt, cancel := context.WithTimeout(ctx, 2*time.Second)
				response, err := client.Put(attempt, key, key)
				cancel()
				if err == nil {
					l.lock.Lock()
					l.writes[key] = acknowledged{response.Header.Revision, time.Now()}
					l.lock.Unlock()
				}
				time.Sleep(20 * time.Millisecond)
			}
		})
	}
	return l
}

// check reads every acknowledged write, and says how many there are.
func (l *load) check(t *testing.T, m *controlPlane) string {
	t.Helper()
	l.lock.Lock()
	defer l.lock.Unlock()
	response, err := m.client.Get(background(), "load/", clientv3.WithPrefix())
	must(t, err, "read what was written")
	found := map[string]int64{}
	for _, pair := range response.Kvs {
		if string(pair.Value) == string(pair.Key) {
			found[string(pair.Key)] = pair.ModRevision
		}
	}
	for key, write := range l.writes {
		if found[key] != write.revision {
			t.Errorf("%s was acknowledged at %v with revision %d and has %d", key, write.at, write.revision, found[key])
		}
	}
	if t.Failed() {
		t.FailNow()
	}
	base, err := m.client.Get(background(), "base/", clientv3.WithPrefix(), clientv3.WithCountOnly())
	must(t, err, "count the base")
	if base.Count != baseWrites*baseKeys {
		t.Fatalf("%d keys are left of the base", base.Count)
	}
	return fmt.Sprintf("%d writes kept", len(l.writes))
}

func (l *load) finish(t *testing.T) {
	l.stop()
	l.group.Wait()
}
