package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

// site is a server with a proxy in front of it. Its methods panic if they fail.
type site struct {
	program, dir                string
	address, peer, proxyAddress string
	server, proxy               *exec.Cmd
	clients                     []*clientv3.Client
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

// freeAddress has a loopback address of its own, so that nobody takes its port during a restart.
func freeAddress() string {
	listener := must(net.Listen("tcp", fmt.Sprintf("127.1.%d.%d:0", rand.IntN(256), 1+rand.IntN(254))))
	defer listener.Close()
	return listener.Addr().String()
}

func (s *site) open(etcd string) {
	s.dir = must(os.MkdirTemp("", "differential"))
	s.address, s.peer, s.proxyAddress = freeAddress(), freeAddress(), freeAddress()
	s.start()
	s.proxy = spawn(s.proxyAddress, etcd, "grpc-proxy", "start", "--endpoints="+s.address, "--listen-addr="+s.proxyAddress,
		"--advertise-client-url="+s.proxyAddress, "--data-dir="+filepath.Join(s.dir, "proxy"))
}

func (s *site) start() {
	url, peer := "http://"+s.address, "http://"+s.peer
	s.server = spawn(s.address, s.program, "--data-dir="+filepath.Join(s.dir, "data"), "--listen-client-urls="+url,
		"--advertise-client-urls="+url, "--listen-peer-urls="+peer, "--initial-advertise-peer-urls="+peer,
		"--initial-cluster=default="+peer, "--heartbeat-interval=20", "--election-timeout=200")
}

func spawn(address, program string, args ...string) *exec.Cmd {
	command := exec.Command(program, args...)
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	check(command.Start())
	for start := time.Now(); time.Since(start) < patience; time.Sleep(10 * time.Millisecond) {
		if conn, err := net.Dial("tcp", address); err == nil {
			conn.Close()
			return command
		}
	}
	kill(command)
	panic(program + " does not listen on " + address)
}

func kill(command *exec.Cmd) {
	if command != nil {
		_ = command.Process.Kill()
		_ = command.Wait()
	}
}

func (s *site) close() {
	for _, client := range s.clients {
		client.Close()
	}
	kill(s.proxy)
	kill(s.server)
	os.RemoveAll(s.dir)
}

func (s *site) dial(address string, options ...grpc.DialOption) *clientv3.Client {
	retry := backoff.Config{BaseDelay: 20 * time.Millisecond, Multiplier: 1, MaxDelay: time.Second}
	options = append(options, grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: patience}))
	client := must(clientv3.New(clientv3.Config{Endpoints: []string{address}, Logger: zap.NewNop(), DialOptions: options}))
	s.clients = append(s.clients, client)
	return client
}

// pausingConn stops reading once its allowance of bytes is used up.
type pausingConn struct {
	net.Conn
	allowance *atomic.Int64
	ctx       context.Context
}

func (c pausingConn) Read(buffer []byte) (int, error) {
	for c.ctx.Err() == nil {
		if left := c.allowance.Load(); left > 0 {
			count, err := c.Conn.Read(buffer[:min(int64(len(buffer)), left)])
			c.allowance.Add(-int64(count))
			return count, err
		}
		time.Sleep(20 * time.Millisecond)
	}
	return 0, c.ctx.Err()
}

func pausing(run context.Context, allowance *atomic.Int64) grpc.DialOption {
	return grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		return pausingConn{conn, allowance, run}, err
	})
}
