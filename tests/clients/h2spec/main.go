// Runs h2spec, a test of HTTP/2 servers, against ENDPOINT.
package main

import (
	"bytes"
	"crypto/tls"
	"errors"
	"io"
	"log"
	"net"
	"net/url"
	"os"
	"time"

	"github.com/summerwind/h2spec"
	"github.com/summerwind/h2spec/config"
)

// All but http2/3.5/2: the port also serves HTTP/1, which answers a wrong beginning.
var sections = []string{
	"generic", "http2/3.5/1", "http2/4", "http2/5", "http2/6", "http2/7", "http2/8.1", "http2/8.2",
	"hpack",
}

// The relay collects what h2spec sends until h2spec is silent for this long.
const silence = 50 * time.Millisecond

func main() {
	endpoint, err := url.Parse(os.Getenv("ENDPOINT"))
	must(err)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(err)
	go func() {
		for {
			client, err := listener.Accept()
			must(err)
			go relay(client, dial(endpoint))
		}
	}()
	// Only standard error is shown if a test fails.
	os.Stdout = os.Stderr
	for _, section := range sections {
		passed, err := h2spec.Run(&config.Config{
			Host:         "127.0.0.1",
			Port:         listener.Addr().(*net.TCPAddr).Port,
			Path:         "/health",
			Timeout:      5 * time.Second,
			MaxHeaderLen: 4000,
			Sections:     []string{section},
		})
		must(err)
		if !passed {
			os.Exit(1)
		}
	}
}

func dial(endpoint *url.URL) net.Conn {
	server, err := net.Dial("tcp", endpoint.Host)
	must(err)
	if endpoint.Scheme != "https" {
		return server
	}
	return tls.Client(server, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"}})
}

// Some tests send a fault after a request. They fail if the server answers before the fault arrives,
// which it may do, and a fast one does. So relay passes both on in one write.
func relay(client, server net.Conn) {
	defer server.Close()
	go func() {
		// h2spec judges how a connection ends, so neither direction reports an error here.
		_, _ = io.Copy(client, server)
		client.Close()
	}()
	for {
		var burst bytes.Buffer
		_, end := burst.ReadFrom(untilSilence{client})
		// A write fails if the server has closed. The copy above then delivers its last frames and closes the client.
		_, _ = burst.WriteTo(server)
		if !errors.Is(end, os.ErrDeadlineExceeded) {
			return
		}
	}
}

type untilSilence struct{ client net.Conn }

func (reader untilSilence) Read(into []byte) (int, error) {
	if err := reader.client.SetReadDeadline(time.Now().Add(silence)); err != nil {
		return 0, err
	}
	return reader.client.Read(into)
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
