package main

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

// site is a cluster, and a proxy or users. Clients talk to its first member, which does not lead the
// others. Its methods panic if they fail.
type site struct {
	program, dir string
	flags        []string
	members      []*member
	proxyAddress string
	proxy        *exec.Cmd
	hasUsers     bool
	isEtcd       bool
	clients      []*clientv3.Client
}

type member struct {
	address, peer string
	process       *exec.Cmd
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

func (s *site) open(ctx context.Context, etcd string, size int, withUsers bool, kelsonFlags ...string) {
	s.dir = must(os.MkdirTemp("", "differential"))
	var peers []string
	for i := range size {
		s.members = append(s.members, &member{address: freeAddress(), peer: freeAddress()})
		peers = append(peers, fmt.Sprintf("m%d=http://%s", i, s.members[i].peer))
	}
	s.flags = []string{"--initial-cluster=" + strings.Join(peers, ","), "--bcrypt-cost=4", "--heartbeat-interval=20", "--election-timeout=200"}
	if size > 1 {
		s.flags = append(s.flags, "--heartbeat-interval=100", "--election-timeout=4000", "--snapshot-count=50", "--snapshot-catchup-entries=50")
	}
	if !s.isEtcd {
		s.flags = append(s.flags, kelsonFlags...)
	}
	for i := range size {
		s.start(i)
	}
	first := s.dial(s.members[0].address, "")
	for _, err := first.Get(ctx, marker); err != nil; _, err = first.Get(ctx, marker) {
		check(ctx.Err())
	}
	if status := must(first.Status(ctx, s.members[0].address)); size > 1 && status.Leader == status.Header.MemberId {
		second := must(first.Status(ctx, s.members[1].address))
		must(first.MoveLeader(ctx, second.Header.MemberId))
	}
	if withUsers {
		s.addUsers(ctx, first)
		return
	}
	s.proxyAddress = freeAddress()
	s.proxy = spawn(s.proxyAddress, etcd, "grpc-proxy", "start", "--endpoints="+s.members[0].address, "--listen-addr="+s.proxyAddress,
		"--advertise-client-url="+s.proxyAddress, "--data-dir="+filepath.Join(s.dir, "proxy"))
}

// addUsers adds root, and a reader of the watched keys. Each has its name as its password.
func (s *site) addUsers(ctx context.Context, client *clientv3.Client) {
	for _, name := range []string{"root", "reader"} {
		must(client.UserAdd(ctx, name, name))
		must(client.RoleAdd(ctx, name))
		must(client.UserGrantRole(ctx, name, name))
	}
	must(client.RoleGrantPermission(ctx, "reader", "w/", "w0", clientv3.PermissionType(clientv3.PermRead)))
	must(client.AuthEnable(ctx))
	s.hasUsers = true
}

func (s *site) start(i int) {
	m := s.members[i]
	name, url, peer := fmt.Sprint("m", i), "http://"+m.address, "http://"+m.peer
	flags := []string{"--name=" + name, "--data-dir=" + filepath.Join(s.dir, name), "--listen-client-urls=" + url,
		"--advertise-client-urls=" + url, "--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer}
	m.process = spawn(m.address, s.program, append(flags, s.flags...)...)
}

// snapshots tells how many the first member has received.
func (s *site) snapshots() (count int) {
	response := must(http.Get("http://" + s.members[0].address + "/metrics"))
	defer response.Body.Close()
	for line := range strings.Lines(string(must(io.ReadAll(response.Body)))) {
		if strings.HasPrefix(line, "etcd_network_snapshot_receive_success") {
			count += must(strconv.Atoi(strings.Fields(line)[1]))
		}
	}
	return count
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
	for _, m := range s.members {
		kill(m.process)
	}
	os.RemoveAll(s.dir)
}

// dial logs in as the user if there are users.
func (s *site) dial(address, user string, options ...grpc.DialOption) *clientv3.Client {
	retry := backoff.Config{BaseDelay: 20 * time.Millisecond, Multiplier: 1, MaxDelay: time.Second}
	options = append(options, grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: patience}))
	config := clientv3.Config{Endpoints: []string{address}, Logger: zap.NewNop(), DialOptions: options}
	if s.hasUsers {
		config.Username, config.Password = user, user
	}
	client := must(clientv3.New(config))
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
