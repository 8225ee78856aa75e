package kube

// The status page in a browser and `kelson doctor`, on three members under an apiserver, with planted causes.

import (
	"context"
	endian "encoding/binary"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

const (
	oddKey   = "=<img src=x onerror=alert(1)>\x1b[2J\n/@sum"
	oddShown = `=<img src=x onerror=alert(1)>\x1b[2J\n/@sum`
)

// clinic is a world whose first member has a public page, and whose last one has a disk that the test steers.
type clinic struct {
	*world
	t       *testing.T
	browser *browser
	pages   []string
	disk    string
	// faults is the page of jepsen/shim.
	faults *os.File
}

func TestStatusPage(t *testing.T) {
	if _, err := exec.LookPath("chromium"); err != nil || os.Geteuid() != 0 {
		t.Fatal("this test needs chromium and root")
	}
	c, traces := &clinic{t: t}, &collector{}
	c.world = newWorld(t, 3, withTLS, c.prepare, func(w *world) { traces.attach(t, w) })
	c.browser = newBrowser(t)
	defer repeat(1, 50*time.Millisecond, func(ctx context.Context) {
		object := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{GenerateName: "load-"}}
		_, _ = c.clients.CoreV1().ConfigMaps("default").Create(ctx, object, metav1.CreateOptions{})
	})()
	_, err := c.etcd.Put(background(), oddKey, strings.Repeat("v", 500_000))
	must(t, err, "write a key")
	c.clickThrough()
	c.plantDiskFaults()
	c.plantOtherCauses()
	eventually(t, "a trace goes on into the store", traces.reachesStore)
	c.loseQuorum()
	c.logIn()
}

func (c *clinic) prepare(w *world) {
	// With a short life, each event waits for a lease of its own, and they cannot become a flood.
	w.apiserverFlags = []string{"--event-ttl=1h"}
	for i, port := range freePorts(c.t, 3) {
		url := fmt.Sprintf("http://127.0.0.1:%d", port)
		c.pages = append(c.pages, url+"/status")
		w.members[i].flags = []string{"--listen-metrics-urls=" + url, fmt.Sprint("--status-public=", i == 0), "--quota-backend-bytes=2147483648"}
	}
	patient := w.members[2]
	c.disk = filepath.Join(w.dir, patient.name)
	must(c.t, os.Mkdir(c.disk, 0o700), "make a mount point")
	must(c.t, syscall.Mount("tmpfs", c.disk, "tmpfs", 0, "size=512m,mode=700"), "mount a small disk")
	c.t.Cleanup(func() { _ = syscall.Unmount(c.disk, syscall.MNT_DETACH) })
	var err error
	c.faults, err = os.Create(filepath.Join(w.dir, "faults"))
	must(c.t, err, "make the page of faults")
	must(c.t, c.faults.Truncate(4096), "size it")
	shim := filepath.Join(filepath.Dir(w.storeBinary), "libkelson_shim.so")
	_, err = os.Stat(shim)
	must(c.t, err, "find the library that `cargo build --release -p kelson-shim` makes")
	patient.variables = []string{"LD_PRELOAD=" + shim, "KELSON_FAULT_PAGE=" + c.faults.Name()}
}

// repeat runs a step in several loops, until the returned function is called.
func repeat(loops int, pause time.Duration, step func(context.Context)) func() {
	ctx, cancel := context.WithCancel(background())
	var running sync.WaitGroup
	for range loops {
		running.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(pause) {
				step(ctx)
			}
		})
	}
	return func() { cancel(); running.Wait() }
}

// flags lead a command of Kelson to a member.
func (c *clinic) flags(member int, words ...string) []string {
	pair := c.pki.storeClient
	return append(words, "--endpoints="+c.members[member].url(), "--cacert="+c.pki.caFile, "--cert="+pair.certFile, "--key="+pair.keyFile)
}

// expect waits until the doctor and the page name a cause that has just been planted.
func (c *clinic) expect(finding string) {
	c.t.Helper()
	planted := time.Now()
	c.browser.waitFor(finding)
	eventually(c.t, "the doctor names it", func(context.Context) error {
		said, _ := exec.Command(c.storeBinary, c.flags(0, "doctor")...).CombinedOutput()
		return contains(string(said), finding)
	})
	c.t.Logf("after %.1f s: %s", time.Since(planted).Seconds(), finding)
}

func (c *clinic) clickThrough() {
	b := c.browser
	b.open(c.pages[1] + "#view=storage")
	b.waitFor("Keys and clients are hidden")
	if strings.Contains(b.text(), "/registry/") {
		c.t.Fatal("keys are shown without a client certificate")
	}
	b.open(c.pages[0])
	b.click("Requests")
	b.waitFor("apiserver-etcd-client at 127.0.0.1")
	b.look("load")
	b.click("Storage")
	b.waitFor(oddShown)
	b.look("fill")
	b.click("Show all")
	b.waitFor("/registry/ranges/")
	b.click("Revisions")
	b.waitFor("Revisions ▾")
	b.enter("#filter", "configmaps")
	b.open(fmt.Sprint(b.run("location.href")))
	b.waitFor("/registry/configmaps/default/")
	if text := b.text(); strings.Contains(text, oddShown) || !strings.Contains(text, "Revisions ▾") {
		c.t.Fatalf("the link has lost the filter or the order:\n%s", text)
	}
	b.click("Keys")
	b.waitFor("Changed at revision")
	b.waitFor(`=<img src=x onerror=alert(1)>\x1b[2J\n/`)
	b.click("=<img")
	b.waitFor(oddShown)
	b.enter("[name=prefix]", "/registry/")
	b.click("Go there")
	b.waitFor("/registry/configmaps/")
	b.look("keys")
	b.click("Leases")
	b.waitFor("Granted for")
	b.click("Events")
	b.waitFor("leads in term")
	b.look("events")
	b.click("Overview")
	b.waitFor("No problem found")
	b.waitFor("Uncompressed")
	eventually(c.t, "a member tells the p99 of its writes", func(context.Context) error {
		chart := regexp.MustCompile(`(?s)Write latency, p99.*?UTC\s+(kube-test-\d: [\d.]+ ms\s*)+`)
		return contains(chart.FindString(b.text()), " ms")
	})
	b.look("overview")
	eventually(c.t, "a chart shows the values under the pointer", func(context.Context) error {
		b.pointAt(".chart")
		return contains(fmt.Sprint(b.run("document.querySelector('#tip').innerText")), "kube-test-2: ")
	})
}

func (c *clinic) plantDiskFaults() {
	const hold, delayMicroseconds = 0, 8
	order := func(offset int64, value uint64) {
		_, err := c.faults.WriteAt(endian.NativeEndian.AppendUint64(nil, value), offset)
		must(c.t, err, "order a fault")
	}
	var space syscall.Statfs_t
	must(c.t, syscall.Statfs(c.disk, &space), "measure the disk")
	filler := filepath.Join(c.disk, "filler")
	output(c.t, "fallocate", "-l", fmt.Sprint(int64(space.Bavail)*space.Bsize-40<<20), filler)
	c.expect("The disk of kube-test-2 is full")
	c.hasOne("td.fault[data-column='Disk free']")
	c.browser.look("full-disk")
	must(c.t, os.Remove(filler), "free the disk")

	order(delayMicroseconds, 200_000)
	c.expect("The disk of kube-test-2 is slow")
	order(delayMicroseconds, 0)
	order(hold, 1)
	c.expect("The disk of kube-test-2 has stalled")
	c.browser.look("stalled-disk")
	order(hold, 0)
}

// plantOtherCauses uses another member than the one that is asked.
func (c *clinic) plantOtherCauses() {
	other := c.members[1].client
	stop := repeat(1, 10*time.Millisecond, func(ctx context.Context) { _, _ = other.Get(ctx, "", clientv3.WithPrefix()) })
	c.expect("lists in a loop")
	stop()

	watcher := start(c.t, filepath.Join(c.dir, "watcher.log"), c.storeBinary, c.flags(1, "watch", "/watched")...)
	defer watcher.kill()
	eventually(c.t, "the watcher gets events", func(ctx context.Context) error {
		_, _ = other.Put(ctx, "/watched", "")
		return contains(watcher.logTail(), "PUT")
	})
	must(c.t, watcher.command.Process.Signal(syscall.SIGSTOP), "stall the watcher")
	stop = repeat(1, 100*time.Millisecond, func(ctx context.Context) { _, _ = other.Put(ctx, "/watched", strings.Repeat("v", 200_000)) })
	c.expect("does not read its events")
	stop()

	stop = repeat(16, 10*time.Millisecond, func(ctx context.Context) {
		_, _ = c.clients.CoreV1().Events("kube-public").Create(ctx, &corev1.Event{
			ObjectMeta:     metav1.ObjectMeta{GenerateName: "flood-"},
			InvolvedObject: corev1.ObjectReference{Namespace: "kube-public", Name: "x"},
		}, metav1.CreateOptions{})
	})
	c.expect(`Writes flood "/registry/events/kube-public/"`)
	stop()

	c.pki.life = 3 * 24 * time.Hour
	c.pki.issue(c.t, 5, "store")
	c.expect("It has 3 days left")
}

func (c *clinic) hasOne(selector string) {
	c.t.Helper()
	eventually(c.t, "the page has one "+selector, func(context.Context) error {
		if count := c.browser.run("document.querySelectorAll(%q).length", selector); count != 1.0 {
			return fmt.Errorf("it has %v", count)
		}
		return nil
	})
}

// loseQuorum kills one member after the other, last the one that serves the page.
func (c *clinic) loseQuorum() {
	b := c.browser
	c.hasOne("#health [data-role=leader]")
	c.members[2].process.kill()
	c.hasOne("tr.silent")
	c.members[1].process.kill()
	for _, tab := range []string{"Events", "Storage", "Requests", "Keys", "Leases", "Overview"} {
		b.click(tab)
		b.waitFor("No quorum: kube-test-0 cannot serve writes")
		b.waitFor("· member kube-test-0")
	}
	b.waitFor("kube-test-2: unknown")
	b.look("quorum-loss")
	// The browser logs each request that fails, but none that is still under way.
	must(c.t, c.members[0].process.command.Process.Signal(syscall.SIGSTOP), "freeze the member")
	b.waitFor("Health unknown: kube-test-0 gives no report")
	c.hasOne("main.stale")
}

// logIn uses a member of its own, because the apiserver has no user.
func (c *clinic) logIn() {
	ports := freePorts(c.t, 2)
	m := &member{name: "users", scheme: plain, port: ports[0], peerPort: ports[1],
		flags: []string{"--status-on-client-urls", "--bcrypt-cost=4"}}
	alone := &world{dir: c.dir, transport: plain, storeBinary: c.storeBinary, members: []*member{m}}
	must(c.t, alone.startMember(m), "start a member")
	defer m.process.kill()
	for _, line := range []string{"put private/a 1", "user add root:secret", "auth enable"} {
		output(c.t, c.storeBinary, append(strings.Fields(line), "--command-timeout=1m", "--endpoints="+m.url())...)
	}
	b := c.browser
	b.open(m.url() + "/status#view=fill")
	b.waitFor("Log in to see")
	b.logIn("root", "secret")
	b.waitFor("private/a")
	b.click("Events")
	b.waitFor("The user root is added")
	b.waitFor("Logged in as root")
	b.click("Log out")
	b.waitFor("Hidden.")
	b.lacks("The user root is added")
}
