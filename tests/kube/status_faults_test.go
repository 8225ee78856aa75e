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
	w.readOnPhone()
	w.addLearner()
	w.killWhileSelected()
	w.killWhilePaused()
	w.killWithoutLogin()
}

func (w *ward) launch(members ...int) {
	for _, i := range members {
		must(w.t, w.startMember(w.members[i]), "start a member")
		w.t.Cleanup(w.members[i].process.kill)
	}
}

// start returns once the members serve.
func (w *ward) start(members ...int) {
	w.launch(members...)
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
	b.mouse("main td a", object{"type": "mousePressed", "button": "left", "clickCount": 1})
	b.waitForRefresh()
	b.mouse("main td a", object{"type": "mouseReleased", "button": "left", "clickCount": 1})
	b.waitFor("shop/Item099")
	press("All keys")
	b.waitUntil("document.querySelector('main td a')?.textContent === 'shop/'")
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

func (w *ward) readOnPhone() {
	b := w.browser
	w.command("put long/" + strings.Repeat("k", 3000) + " " + strings.Repeat("v", 50_000))
	b.resize(390)
	b.open(w.pages[0] + "#view=storage")
	b.waitFor("long/kkk")
	b.waitUntil("[...document.querySelectorAll('tr')].every((row) => row.offsetHeight < 300)")
	b.waitUntil("document.querySelector('th a').checkVisibility()")
	b.open(w.pages[0] + "#view=requests")
	b.waitUntil("/^Largest writers[^/]*long\\/\\s+53 kB/.test(document.querySelector('main .card').innerText)")
	b.look("writers")
}

func (w *ward) addLearner() {
	b := w.browser
	b.open(w.pages[0])
	var added string
	// A member that has just restarted refuses changes of the membership.
	eventually(w.t, "a learner is added", func(context.Context) error {
		peer := fmt.Sprintf("--peer-urls=http://127.0.0.1:%d", freePorts(w.t, 1)[0])
		said, err := exec.Command(w.storeBinary, "member", "add", "late", "--learner", peer, "--endpoints="+w.members[0].url()).Output()
		added = string(said)
		return err
	})
	id := strings.TrimLeft(strings.Fields(added)[1], "0")
	b.waitFor("Learner " + id + " has not started yet")
	b.waitUntil("!document.querySelector('.urgent, .silent, [data-role=\"no answer\"]')")
	b.look("learner")
	w.command("member remove " + id)
}

// loseQuorum kills two members, one after the other, and checks that the advice follows. The advice for one dead
// member is to remove it, which cannot work without a quorum.
func (w *ward) loseQuorum() {
	b := w.browser
	w.kill(2)
	b.waitFor("kelson member remove")
	w.kill(1)
	b.waitFor("No quorum: ward-0 cannot serve writes")
	b.waitFor("Start the members that are down")
	b.lacks("kelson member remove")
	b.lacks("is cut off from them")
	b.run("scrollTo(0, document.body.scrollHeight)")
	b.waitUntil("scrollY > 200 && document.querySelector('#health').getBoundingClientRect().top >= 0")
	b.click("What to do")
	b.waitUntil("scrollY === 0")
}

func (w *ward) killWhileSelected() {
	b := w.browser
	b.open(w.pages[0])
	for _, selector := range []string{"#cluster", "main td"} {
		b.waitFor("reaches 3 of 3 voters")
		b.selectText(selector)
		w.loseQuorum()
		b.waitUntil("document.title.includes('No quorum') && String(getSelection()).includes('ward-0')")
		if selector == "main td" {
			b.waitFor("The tables are held at")
			// A selected command stays selected, and holds nothing.
			b.selectText("[data-code=no-leader] code")
			b.waitForRefresh()
			b.waitUntil("String(getSelection()).startsWith('kelson recover')")
		}
		b.lacks("The tables are held at")
		b.look("no-quorum")
		w.start(1, 2)
	}
}

func (w *ward) killWhilePaused() {
	b := w.browser
	b.open(w.pages[0])
	b.waitFor("reaches 3 of 3 voters")
	b.click("Pause")
	b.waitFor("The tables are paused at")
	b.waitUntil("document.querySelector('main.stale td').checkVisibility()")
	b.waitUntil("[...document.querySelectorAll('main, main *')].every((each) => getComputedStyle(each).opacity === '1')")
	w.loseQuorum()
	b.waitUntil("!document.querySelector('main').innerText.includes('no answer')")
	b.look("paused")
	b.click("Resume")
	b.waitUntil("document.querySelector('main').innerText.includes('no answer')")
	w.start(1, 2)
}

// killWithoutLogin relies on the three crashes of the last member in the steps before.
func (w *ward) killWithoutLogin() {
	b := w.browser
	w.command("user add root:secret")
	w.command("auth enable")
	b.open(w.pages[0])
	b.waitFor("This page is public")
	b.open(w.pages[1] + "#view=events")
	b.waitFor("crashes repeatedly")
	b.waitFor("Hidden.")
	b.lacks("ward-")
	b.lacks("This page is public")
	tone := b.run("document.querySelector('#health').className")
	b.logIn("root", "secret")
	b.waitFor("Logged in as root")
	if own := b.run("document.querySelector('#health').className"); own != tone {
		w.t.Fatalf("root sees %v, and a visitor %v", own, tone)
	}
	b.click("Log out")
	b.waitFor("Hidden.")
	w.kill(0, 2)
	b.waitFor("No quorum")
	b.lacks("ward-")
	b.logIn("root", "secret")
	b.waitFor("The login failed")
	w.launch(0, 2)
	b.waitUntil("!document.body.innerText.includes('The login failed')")
}
