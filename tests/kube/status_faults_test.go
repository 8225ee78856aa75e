package kube

// The status page never looks healthy or current when it is not, whatever its reader is doing.

import (
	"context"
	"fmt"
	"os/exec"
	"strings"
	"testing"
)

// ward is three members without an apiserver. The page of the first is public, and those of the others are not.
type ward struct {
	*world
	t       *testing.T
	browser *browser
	pages   []string
}

func TestStatusPageUnderFaults(t *testing.T) {
	if _, err := exec.LookPath("chromium"); err != nil {
		t.Fatal("this test needs chromium")
	}
	w := &ward{t: t, world: &world{dir: t.TempDir(), transport: plain, storeBinary: binary(t, "KELSON_BIN", "")}}
	ports := freePorts(t, 9)
	for i := range 3 {
		url := fmt.Sprintf("http://127.0.0.1:%d", ports[3*i+2])
		w.pages = append(w.pages, url+"/status")
		w.members = append(w.members, &member{
			name: fmt.Sprint("ward-", i), scheme: plain, port: ports[3*i], peerPort: ports[3*i+1],
			flags: []string{"--listen-metrics-urls=" + url, fmt.Sprint("--status-public=", i == 0), "--bcrypt-cost=4"},
		})
	}
	w.start(0, 1, 2)
	w.browser = newBrowser(t)
	w.browser.allowsOutage = true
	w.browseLists()
	w.killWhileSelected()
	w.killWhilePaused()
	w.killWithoutLogin()
}

// start returns once the members serve.
func (w *ward) start(members ...int) {
	for _, i := range members {
		must(w.t, w.startMember(w.members[i]), "start a member")
		w.t.Cleanup(w.members[i].process.kill)
	}
	for _, i := range members {
		eventually(w.t, "the member serves", func(context.Context) error {
			return exec.Command(w.storeBinary, "endpoint", "health", "--endpoints="+w.members[i].url()).Run()
		})
	}
}

func (w *ward) kill(members ...int) {
	for _, i := range members {
		w.members[i].process.kill()
	}
}

func (w *ward) command(line string) {
	output(w.t, w.storeBinary, append(strings.Fields(line), "--command-timeout=1m", "--endpoints="+w.members[0].url())...)
}

func (w *ward) browseLists() {
	b := w.browser
	for i := range 101 {
		w.command(fmt.Sprintf("put shop/Item%03d x", i))
	}
	press := func(label string) {
		b.run("[...document.querySelectorAll('main a')].find((each) => each.textContent === %q).focus()", label)
		b.click(label)
	}
	b.open(w.pages[0] + "#view=keys")
	b.waitFor("Read at")
	press("shop/")
	b.waitFor("shop/Item099")
	b.waitUntil("document.activeElement.textContent === 'Read again'")
	b.enter("#filter", "item1")
	b.waitFor("No row of this page matches")
	press("Next page")
	b.waitFor("shop/Item100")
	b.waitUntil("document.querySelector('main').contains(document.activeElement)")
	w.command("del shop/Item100")
	b.click("Read again")
	b.waitFor("None.")

	w.kill(0)
	b.click("Leases")
	b.waitFor("Trying again")
	w.start(0)
	b.waitFor("Read at")
}

func (w *ward) killWhileSelected() {
	b := w.browser
	b.open(w.pages[0])
	for _, selector := range []string{"#cluster", "main td"} {
		b.waitFor("reaches 3 of 3 voters")
		b.run("getSelection().selectAllChildren(document.querySelector(%q))", selector)
		w.kill(1, 2)
		b.waitFor("No quorum: ward-0 cannot serve writes")
		b.waitUntil("document.title.includes('No quorum') && String(getSelection()).includes('ward-0')")
		if selector == "#cluster" {
			b.waitFor("Start the members that are down")
			b.lacks("is cut off from them")
		} else {
			b.waitFor("The tables are held at")
		}
		w.start(1, 2)
	}
}

func (w *ward) killWhilePaused() {
	b := w.browser
	b.open(w.pages[0])
	b.waitFor("reaches 3 of 3 voters")
	b.click("Pause")
	b.waitFor("Paused, state of")
	b.waitUntil("document.querySelector('main.stale') && !document.querySelector('#health.good')")
	w.kill(1, 2)
	b.waitFor("Now: No quorum")
	b.lacks("no answer")
	b.click("Pause")
	b.waitFor("no answer")
	w.start(1, 2)
}

// killWithoutLogin relies on the three crashes of the last member in the steps before.
func (w *ward) killWithoutLogin() {
	b := w.browser
	w.command("user add root:secret")
	w.command("auth enable")
	b.open(w.pages[1] + "#view=events")
	b.waitFor("crashes repeatedly")
	b.waitFor("Hidden.")
	b.lacks("ward-")
	tone := b.run("document.querySelector('#health').className")
	b.enter("[name=name]", "root")
	b.enter("[name=password]", "secret")
	b.click("Log in")
	b.waitFor("Logged in as root")
	if own := b.run("document.querySelector('#health').className"); own != tone {
		w.t.Fatalf("root sees %v, and a visitor %v", own, tone)
	}
	b.click("Log out")
	b.waitFor("Hidden.")
	w.kill(0, 2)
	b.waitFor("No quorum")
	b.lacks("ward-")
}
