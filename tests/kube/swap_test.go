package kube

// Three members of etcd that kubeadm set up become Kelson, go back and forth again by their image alone, and
// go back by an export after the rollback window. A real kubelet runs them, under writes and a kube-apiserver.
// KELSON_SWAP_ROUNDS sets the number of rounds (default: 1).

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"k8s.io/client-go/kubernetes"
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
    imageTag: 3.7.5-0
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
	w := startAPIServerOn(t, members)
	lists := watchCacheLists(t, w)
	for round := range number(t, "KELSON_SWAP_ROUNDS", 1) {
		for _, image := range []string{kelsonImage, etcdImage, kelsonImage} {
			for _, m := range members {
				m.round = round
				m.setImage(t, m.manifest, image)
				n.waitHealthy(t, members, m, image == kelsonImage)
				t.Logf("%s runs %s: %s", m.name, image, l.check(t, m))
			}
		}
		w.waitAPIServer(t)
		if now := watchCacheLists(t, w); now != lists {
			t.Fatalf("the watch caches of the apiserver have listed %d times more", now-lists)
		}
		first := members[0]
		connection := []string{"--endpoints", "https://" + first.address + ":2379",
			"--cacert", first.pki + "/etcd/ca.crt", "--cert", first.pki + "/etcd/healthcheck-client.crt",
			"--key", first.pki + "/etcd/healthcheck-client.key"}
		first.kelson(t, append([]string{"finalize"}, connection...)...)
		first.kelson(t, append([]string{"hand-back", first.name}, connection...)...)
		for _, m := range members {
			aside := n.stop(t, m)
			m.kelson(t, "export", "--in-place", "--data-dir", m.dataDir)
			m.setImage(t, aside, etcdImage)
			output(t, "mv", aside, m.manifest)
			n.waitHealthy(t, members, m, false)
			t.Logf("%s runs etcd: %s", m.name, l.check(t, m))
		}
	}
	l.finish(t)
	for _, m := range members {
		n.stop(t, m)
	}
}

// startAPIServerOn starts a kube-apiserver that knows all members.
func startAPIServerOn(t *testing.T, members []*controlPlane) *world {
	t.Helper()
	var urls []string
	for _, m := range members {
		urls = append(urls, "https://"+m.address+":2379")
	}
	dir := t.TempDir()
	pki := members[0].pki + "/etcd/"
	w := &world{
		pki: newPKI(t, dir), dir: dir, apiPort: freePorts(t, 1)[0], onlyStore: strings.Join(urls, ","),
		apiserverBin: binary(t, "KUBE_APISERVER_BIN", ""),
		apiserverFlags: []string{
			"--etcd-compaction-interval=5m", "--etcd-cafile=" + pki + "ca.crt",
			"--etcd-certfile=" + pki + "healthcheck-client.crt", "--etcd-keyfile=" + pki + "healthcheck-client.key",
		},
	}
	w.startAPIServer(t)
	t.Cleanup(w.apiserver.kill)
	w.config = w.configFor(w.apiPort)
	var err error
	w.clients, err = kubernetes.NewForConfig(w.config)
	must(t, err, "make the typed client")
	w.waitAPIServer(t)
	return w
}

// watchCacheLists says how often the watch caches of the apiserver have been filled by a list.
func watchCacheLists(t *testing.T, w *world) (lists int) {
	t.Helper()
	text, err := w.clients.RESTClient().Get().AbsPath("/metrics").DoRaw(background())
	must(t, err, "read the metrics of the apiserver")
	for line := range strings.Lines(string(text)) {
		if strings.HasPrefix(line, "apiserver_watch_cache_initializations_total{") {
			count, err := strconv.Atoi(strings.Fields(line)[1])
			must(t, err, "read "+line)
			lists += count
		}
	}
	if lists == 0 {
		t.Fatal("the apiserver tells of no watch cache")
	}
	return lists
}

// number reads a setting of a test from the environment.
func number(t *testing.T, variable string, fallback int) int {
	text := os.Getenv(variable)
	if text == "" {
		return fallback
	}
	count, err := strconv.Atoi(text)
	must(t, err, "read "+variable)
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
	output(t, "sed", "-i", "s#image: .*#image: "+image+"#"+m.label(), path)
}

// label makes it another pod in each further round. The kubelet takes a pod that comes back again and again
// for one that crashes, and lets it wait for minutes.
func (m *controlPlane) label() string {
	if m.round == 0 {
		return ""
	}
	return fmt.Sprintf("; s#tier: .*#tier: round-%d#", m.round)
}

// waitHealthy waits as `kubeadm upgrade` does: for the changed pod, and then for all members.
func (n *node) waitHealthy(t *testing.T, members []*controlPlane, changed *controlPlane, isKelson bool) {
	t.Helper()
	n.waitRuns(t, changed.name, isKelson)
	for _, m := range members {
		m.waitServes(t)
	}
}

// stop moves the manifest of a member aside, and returns its path.
func (n *node) stop(t *testing.T, m *controlPlane) string {
	t.Helper()
	output(t, "mv", m.manifest, "/etc/kubernetes")
	n.waitStopped(t, m.name)
	return "/etc/kubernetes/" + filepath.Base(m.manifest)
}

// kelson runs a command of Kelson from its image.
func (m *controlPlane) kelson(t *testing.T, words ...string) {
	t.Helper()
	run := []string{"-n", "k8s.io", "run", "--rm", "--net-host"}
	for _, folder := range []string{m.dataDir, m.pki} {
		run = append(run, "--mount", fmt.Sprintf("type=bind,src=%[1]s,dst=%[1]s,options=rbind:rw", folder))
	}
	output(t, "ctr", append(append(run, kelsonImage, "tool", "etcd"), words...)...)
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
