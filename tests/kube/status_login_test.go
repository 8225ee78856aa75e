package kube

// Logins at the status page over TLS, with each kind of credentials: the page shows names only while the login lasts.

import (
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

const (
	privateKey = "private/a"
	loginEnded = "Your login has ended"
)

// guardedPage is the status page of a single member with users, served over TLS.
type guardedPage struct {
	*world
	t       *testing.T
	browser *browser
	url     string
}

func TestStatusPageLogins(t *testing.T) {
	if _, err := exec.LookPath("chromium"); err != nil {
		t.Fatal("this test needs chromium")
	}
	certificates := newPKI(t, t.TempDir())
	secret := filepath.Join(certificates.dir, "secret")
	must(t, os.WriteFile(secret, []byte(strings.Repeat("s", 32)), 0o600), "write the signing key")
	signed := "--auth-token=jwt,sign-method=HS256,priv-key=" + secret
	for _, test := range []struct {
		name  string
		flags []string
		run   func(*guardedPage)
	}{
		{"simple token", nil, (*guardedPage).endLogins},
		{"signed token", []string{signed}, (*guardedPage).endLogins},
		{"expired simple token", []string{"--auth-token-ttl=6"}, (*guardedPage).expireWhileOffline},
		{"expired signed token", []string{signed + ",ttl=15s"}, (*guardedPage).expireWhilePaused},
		{"client certificate", []string{"--trusted-ca-file=" + certificates.caFile, "--client-cert-auth"}, (*guardedPage).useCertificate},
	} {
		t.Run(test.name, func(t *testing.T) { test.run(newGuardedPage(t, certificates, test.flags)) })
	}
}

func newGuardedPage(t *testing.T, certificates *pki, flags []string) *guardedPage {
	ports, pair := freePorts(t, 3), certificates.storeServer
	address := fmt.Sprintf("https://127.0.0.1:%d", ports[2])
	m := &member{name: "guarded", scheme: plain, port: ports[0], peerPort: ports[1], flags: append(flags,
		"--listen-metrics-urls="+address, "--cert-file="+pair.certFile, "--key-file="+pair.keyFile, "--bcrypt-cost=4")}
	p := &guardedPage{t: t, url: address + "/status/", browser: newBrowser(t, trusting(t, pair)), world: &world{
		pki: certificates, dir: t.TempDir(), transport: plain, storeBinary: binary(t, "KELSON_BIN", ""), members: []*member{m},
	}}
	p.browser.allowsOutage = true
	must(t, p.startMember(m), "start a member")
	t.Cleanup(m.process.kill)
	for _, line := range []string{
		"put " + privateKey + " 1", "user add root:secret", "user add ann:secret",
		"user add apiserver-etcd-client --no-password", "auth enable",
	} {
		p.command(line, "")
	}
	return p
}

func (p *guardedPage) command(line, input string) {
	command := exec.Command(p.storeBinary, append(strings.Fields(line), "--command-timeout=1m", "--endpoints="+p.members[0].url())...)
	command.Stdin = strings.NewReader(input)
	if said, err := command.CombinedOutput(); err != nil {
		p.t.Fatalf("%s: %v: %s", line, err, said)
	}
}

// fetch sends a request with a token from outside the browser, and returns the response body.
func (p *guardedPage) fetch(method, address, token, body string) string {
	request, err := http.NewRequestWithContext(p.t.Context(), method, address, strings.NewReader(body))
	must(p.t, err, "make a request")
	request.Header.Set("Authorization", token)
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: p.pki.clientTLS(p.t, false), DisableKeepAlives: true}}
	response, err := client.Do(request)
	must(p.t, err, "request "+address)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	must(p.t, err, "read "+address)
	return string(text)
}

func (p *guardedPage) showsKeyTo(token string) bool {
	return strings.Contains(p.fetch("GET", p.url+"report.json", token, ""), privateKey)
}

// openKeyAsRoot logs in, opens the folder of the private key, and returns the token of the browser.
func (p *guardedPage) openKeyAsRoot() string {
	b := p.browser
	b.open(p.url + "#view=keys")
	b.waitFor("Log in to see")
	b.logIn("root", "secret")
	b.waitFor("Logged in as root")
	b.waitFor("private/")
	b.click("private/")
	b.waitFor(privateKey)
	return fmt.Sprint(b.run("sessionStorage.token"))
}

// expectNoNames waits for a notice, and checks that no name is left, in hidden elements or the address either.
func (p *guardedPage) expectNoNames(notice string) {
	p.t.Helper()
	p.browser.waitFor(notice)
	p.browser.waitFor("Log in to see")
	page := fmt.Sprint(p.browser.run("document.documentElement.outerHTML + location.hash"))
	inAddress := base64.RawURLEncoding.EncodeToString([]byte("private/"))
	for _, name := range []string{"private", inAddress, "guarded", "Logged in"} {
		if strings.Contains(page, name) {
			p.t.Fatalf("%q is in:\n%s", name, page)
		}
	}
}

func (p *guardedPage) endLogins() {
	b := p.browser
	token := p.openKeyAsRoot()
	if !p.showsKeyTo(token) {
		p.t.Fatal("the token does not work before the logout")
	}
	reply := p.fetch("POST", p.members[0].url()+"/v3/kv/range", token, `{"key": "YQ=="}`)
	must(p.t, contains(reply, "invalid auth token"), "the API refuses the token of the page")
	b.click("Log out")
	p.expectNoNames("the member has revoked the token")
	if p.showsKeyTo(token) {
		p.t.Fatal("the token still works after the logout")
	}

	b.logIn("ann", "secret")
	b.waitFor("Logged in as ann")
	b.logIn("root", "wrong")
	b.waitFor("authentication failed")
	b.waitForRefresh()
	b.waitFor("Logged in as ann")
	b.waitUntil("document.querySelector('[name=name]').value === 'root'")
	b.click("Log out")
	p.expectNoNames("the member has revoked the token")

	p.openKeyAsRoot()
	b.selectText("main td")
	p.command("user passwd root --interactive=false --user=root:secret", "secret\n")
	p.expectNoNames(loginEnded)

	p.openKeyAsRoot()
	p.members[0].process.kill()
	b.click("Log out")
	b.waitFor("the member did not confirm the logout")
	b.lacks("private")
}

// expireWhileOffline interrupts the refreshes of the page, because each use extends a simple token.
func (p *guardedPage) expireWhileOffline() {
	p.openKeyAsRoot()
	p.browser.call("Network.enable", object{})
	p.browser.call("Network.setBlockedURLs", object{"urls": []string{"*"}})
	p.browser.waitFor("Health unknown")
	time.Sleep(9 * time.Second)
	p.browser.call("Network.setBlockedURLs", object{"urls": []string{}})
	p.expectNoNames(loginEnded)
}

func (p *guardedPage) expireWhilePaused() {
	p.openKeyAsRoot()
	p.browser.click("Pause")
	p.expectNoNames(loginEnded)
}

// useCertificate lets a proxy present the certificate, because headless Chromium has no dialog to select one.
func (p *guardedPage) useCertificate() {
	target, err := url.Parse(strings.TrimSuffix(p.url, "/status/"))
	must(p.t, err, "parse the URL")
	proxy := httputil.NewSingleHostReverseProxy(target)
	proxy.Transport = &http.Transport{TLSClientConfig: p.pki.clientTLS(p.t, true)}
	server := httptest.NewServer(proxy)
	defer server.Close()
	b := p.browser
	p.command("user grant-role apiserver-etcd-client root --user=root:secret", "")
	b.open(server.URL + "/status/#view=storage")
	b.waitFor("Logged in as apiserver-etcd-client by client certificate")
	b.waitFor(privateKey)
	b.lacks("Log out")
	b.click("Pause")
	p.command("user revoke-role apiserver-etcd-client root --user=root:secret", "")
	b.waitFor("You see only the keys that you may read")
	b.lacks(privateKey)
}
