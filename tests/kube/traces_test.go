package kube

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	otlp "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	"google.golang.org/grpc"
)

// collector receives the traces of the apiserver and of the members, with OpenTelemetry's own decoder.
type collector struct {
	otlp.UnimplementedTraceServiceServer
	lock sync.Mutex
	// spans are found by the ids of their trace and of themselves.
	spans map[string]span
}

type span struct{ name, parent, attributes string }

// attach must be called before the world starts.
func (c *collector) attach(t *testing.T, w *world) {
	c.spans = map[string]span{}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err, "listen for traces")
	server := grpc.NewServer()
	otlp.RegisterTraceServiceServer(server, c)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	address, file := listener.Addr().String(), filepath.Join(w.dir, "tracing.yaml")
	config := "apiVersion: apiserver.config.k8s.io/v1\nkind: TracingConfiguration\nsamplingRatePerMillion: 100000\n"
	must(t, os.WriteFile(file, []byte(config+"endpoint: "+address), 0o600), "write "+file)
	w.apiserverFlags = append(w.apiserverFlags, "--tracing-config-file="+file)
	for _, m := range w.members {
		m.flags = append(m.flags, "--enable-distributed-tracing", "--distributed-tracing-address="+address)
	}
}

func (c *collector) Export(_ context.Context, request *otlp.ExportTraceServiceRequest) (*otlp.ExportTraceServiceResponse, error) {
	c.lock.Lock()
	defer c.lock.Unlock()
	for _, sender := range request.ResourceSpans {
		var service string
		for _, attribute := range sender.Resource.Attributes {
			if attribute.Key == "service.name" {
				service = attribute.Value.GetStringValue()
			}
		}
		for _, scope := range sender.ScopeSpans {
			for _, s := range scope.Spans {
				trace := string(s.TraceId)
				c.spans[trace+string(s.SpanId)] = span{service + " " + s.Name, trace + string(s.ParentSpanId), fmt.Sprint(s.Attributes)}
			}
		}
	}
	return &otlp.ExportTraceServiceResponse{}, nil
}

// reachesStore succeeds if a trace of the apiserver goes on into a member.
func (c *collector) reachesStore(context.Context) error {
	c.lock.Lock()
	defer c.lock.Unlock()
	for _, inner := range c.spans {
		call := c.spans[inner.parent]
		if inner.name == "etcd txn" && strings.Contains(inner.attributes, "/registry/") &&
			call.name == "etcd etcdserverpb.KV/Txn" && c.spans[call.parent].name == "apiserver etcdserverpb.KV/Txn" {
			return nil
		}
	}
	return fmt.Errorf("none of %d spans", len(c.spans))
}
