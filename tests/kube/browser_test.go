package kube

import (
	"bufio"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

type object = map[string]any

// browser is one tab of a headless Chromium, steered through a pipe. Anything that reaches its console
// fails the test.
type browser struct {
	t        *testing.T
	commands *os.File
	answers  *os.File
	reader   *bufio.Reader
	session  string
	// allowsOutage lets requests fail, which the browser logs.
	allowsOutage bool
}

// answer has the fields of all results that the tests use.
type answer struct {
	TargetID, SessionID string
	Data                []byte
	Result              struct{ Value any }
	ExceptionDetails    any
}

// trusting returns the flag with which Chromium accepts the certificate of a server.
func trusting(t *testing.T, server certPair) string {
	pair, err := tls.LoadX509KeyPair(server.certFile, server.keyFile)
	must(t, err, "load the certificate")
	digest := sha256.Sum256(pair.Leaf.RawSubjectPublicKeyInfo)
	return "--ignore-certificate-errors-spki-list=" + base64.StdEncoding.EncodeToString(digest[:])
}

func newBrowser(t *testing.T, flags ...string) *browser {
	profile, err := os.MkdirTemp("", "chromium")
	must(t, err, "make a profile")
	command := exec.Command("chromium", "--headless", "--disable-gpu", "--disable-quic", "--no-first-run",
		"--disable-background-networking", "--disable-component-update", "--disable-sync", "--hide-scrollbars",
		"--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
		"--remote-debugging-pipe", "--user-data-dir="+profile)
	command.Args = append(command.Args, flags...)
	if os.Geteuid() == 0 {
		command.Args = append(command.Args, "--no-sandbox")
	}
	input, commands, err := os.Pipe()
	must(t, err, "make a pipe")
	answers, output, err := os.Pipe()
	must(t, err, "make a pipe")
	command.ExtraFiles = []*os.File{input, output}
	command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	must(t, command.Start(), "start chromium")
	t.Cleanup(func() {
		_ = syscall.Kill(-command.Process.Pid, syscall.SIGKILL)
		_ = command.Wait()
		_ = os.RemoveAll(profile)
	})
	b := &browser{t: t, commands: commands, answers: answers, reader: bufio.NewReader(answers)}
	tab := b.call("Target.createTarget", object{"url": "about:blank"}).TargetID
	b.session = b.call("Target.attachToTarget", object{"targetId": tab, "flatten": true}).SessionID
	b.call("Runtime.enable", object{})
	b.call("Log.enable", object{})
	return b
}

func (b *browser) call(method string, params object) answer {
	b.t.Helper()
	request := object{"id": 1, "method": method, "params": params}
	if b.session != "" {
		request["sessionId"] = b.session
	}
	text, _ := json.Marshal(request)
	_, err := b.commands.Write(append(text, 0))
	must(b.t, err, method)
	must(b.t, b.answers.SetReadDeadline(time.Now().Add(patience)), method)
	for {
		text, err := b.reader.ReadBytes(0)
		must(b.t, err, method)
		var message struct {
			Method string
			Result answer
			Error  any
		}
		must(b.t, json.Unmarshal(text[:len(text)-1], &message), method)
		switch message.Method {
		case "Runtime.exceptionThrown", "Runtime.consoleAPICalled", "Log.entryAdded":
			isOutage := b.allowsOutage && strings.Contains(string(text), `"source":"network"`)
			if !isOutage && !strings.Contains(string(text), `"level":"verbose"`) {
				b.t.Errorf("in the console: %s", text)
			}
		case "":
			if message.Error != nil || message.Result.ExceptionDetails != nil {
				b.t.Fatalf("%s %v: %s", method, params, text)
			}
			return message.Result
		}
	}
}

func (b *browser) run(script string, arguments ...any) any {
	b.t.Helper()
	return b.call("Runtime.evaluate", object{"expression": fmt.Sprintf(script, arguments...)}).Result.Value
}

func (b *browser) open(url string) {
	b.call("Page.navigate", object{"url": "about:blank"})
	b.call("Page.navigate", object{"url": url})
	b.waitFor("saw it at")
}

func (b *browser) text() string { return fmt.Sprint(b.run("document.body?.innerText")) }

func (b *browser) waitFor(part string) {
	b.t.Helper()
	eventually(b.t, "the page shows "+part, func(context.Context) error { return contains(b.text(), part) })
}

func (b *browser) lacks(part string) {
	b.t.Helper()
	if text := b.text(); strings.Contains(text, part) {
		b.t.Fatalf("%q is in:\n%s", part, text)
	}
}

// waitUntil waits for a condition in JavaScript.
func (b *browser) waitUntil(condition string) {
	b.t.Helper()
	eventually(b.t, condition, func(context.Context) error {
		if b.run("Boolean(%s)", condition) != true {
			return fmt.Errorf("the page shows:\n%s", b.text())
		}
		return nil
	})
}

func contains(text, part string) error {
	if !strings.Contains(text, part) {
		return fmt.Errorf("%q is not in:\n%s", part, text)
	}
	return nil
}

func (b *browser) click(label string) {
	b.t.Helper()
	b.run("[...document.querySelectorAll('a, button')].find((each) => each.textContent.startsWith(%q)).click()", label)
}

func (b *browser) enter(selector, text string) {
	b.run("document.querySelector(%q).focus()", selector)
	b.call("Input.insertText", object{"text": text})
}

func (b *browser) logIn(name, password string) {
	b.run("document.querySelector('#login').reset()")
	b.enter("[name=name]", name)
	b.enter("[name=password]", password)
	b.click("Log in")
}

func (b *browser) selectText(selector string) {
	b.run("getSelection().selectAllChildren(document.querySelector(%q))", selector)
}

// waitForRefresh waits for two reports, so that the page has certainly drawn the first.
func (b *browser) waitForRefresh() {
	b.run("performance.clearResourceTimings()")
	b.waitUntil("performance.getEntriesByName(new URL('page.json', location)).length >= 2")
}

// mouse sends a mouse event at the middle of an element.
func (b *browser) mouse(selector string, event object) {
	b.run("document.querySelector(%q).scrollIntoView()", selector)
	middle := func(start, length string) any {
		return b.run("((box) => box.%s + box.%s / 2)(document.querySelector(%q).getBoundingClientRect())", start, length, selector)
	}
	event["x"], event["y"] = middle("x", "width"), middle("y", "height")
	b.call("Input.dispatchMouseEvent", event)
}

func (b *browser) pointAt(selector string) { b.mouse(selector, object{"type": "mouseMoved"}) }

func (b *browser) resize(width int) {
	b.call("Emulation.setDeviceMetricsOverride", object{"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false})
}

// look checks that the page fits a phone and a desktop. If KELSON_SCREENSHOTS names a folder, it gets
// pictures of both, light and dark.
func (b *browser) look(name string) {
	folder := os.Getenv("KELSON_SCREENSHOTS")
	for _, width := range []int{390, 1280} {
		b.resize(width)
		if b.run("document.documentElement.scrollWidth <= %d", width) != true {
			b.t.Errorf("%s is wider than %d pixels", name, width)
		}
		if folder == "" {
			continue
		}
		for _, scheme := range []string{"dark", "light"} {
			b.call("Emulation.setEmulatedMedia", object{"features": []object{{"name": "prefers-color-scheme", "value": scheme}}})
			path := filepath.Join(folder, fmt.Sprintf("%s-%s-%d.png", name, scheme, width))
			must(b.t, os.WriteFile(path, b.call("Page.captureScreenshot", object{}).Data, 0o644), "save a picture")
		}
	}
}
