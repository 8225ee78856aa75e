package main

import (
	"cmp"
	"context"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

const (
	steps = 40
	// etcd can take minutes for the events of a huge deletion.
	patience = 8 * time.Minute
	// Their deletion does not fit into the memory for events that Kelson has with a limit of 128 MiB.
	hugeKeys = 17_000
	// Seeds up to this one run in CI. They have no huge deletions, snapshots or users.
	shortSeeds = 3
	// The key in each prefix by which its watchers show that they have caught up.
	marker = "marker"
)

var prefixes = []string{"w/a/", "w/b/", "w/c/"}

// scenario draws only from its seed, so both servers get the same requests.
type scenario struct {
	site
	ctx    context.Context
	random *rand.Rand
	// The second one goes through the proxy, or is the reader. The writer is the first, unless its member is paused.
	direct, second, writer *clientv3.Client
	revision, compacted    int64
	watchers               []*watcher
	allowances             []*atomic.Int64
	transcript             []string
}

// digest has a line for each of a sequence of messages.
type digest []string

func (d *digest) add(name string, message proto.Message) {
	bytes := must(proto.Marshal(message))
	*d = append(*d, fmt.Sprintf("%s: %d bytes, CRC %08x", name, len(bytes), crc32.ChecksumIEEE(bytes)))
}

func (d digest) String() string { return "\n" + strings.Join(d, "\n") + "\n" }

type watcher struct {
	name string
	// The digest of the events up to each marker, or why the watch has ended.
	markers chan reached
}

type reached struct {
	revision int64
	events   digest
	err      error
}

func play(seed uint64, program, etcd string) (transcript []string, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	s := &scenario{site: site{program: program, isEtcd: program == etcd}, ctx: ctx, random: rand.New(rand.NewPCG(seed, 0)), compacted: 1}
	step := 0
	defer func() {
		if failure := recover(); failure != nil {
			err = fmt.Errorf("step %d: %v", step, failure)
		}
		cancel()
		s.close()
	}()
	isLong := seed > shortSeeds
	if isLong {
		// Four seeds in a row have each combination.
		s.open(ctx, etcd, 1+int(seed&2), seed%2 == 0, "--memory-limit=128MiB")
	} else {
		s.open(ctx, etcd, 1, false)
	}
	s.direct, s.second = s.dial(s.members[0].address, "root"), s.dial(s.secondAddress(), "reader")
	s.writer = s.direct
	s.settle()
	s.fill()
	actions := []func(){
		s.write, s.write, s.write, s.write, s.fill, s.deletePrefix, s.churn, s.watch, s.watch, s.watch, s.watch,
		s.list, s.list, s.list, s.stream, s.pause, s.pause, s.wake, func() { pick(s, s.compact, s.restart)() },
	}
	if isLong {
		actions = append(actions, func() { pick(s, s.deleteHuge, s.snapshot)() })
	}
	for ; step < steps; step++ {
		pick(s, actions...)()
		if isLong && step == steps/2 {
			s.deleteHuge()
			s.snapshot()
		}
	}
	s.settle()
	return s.transcript, nil
}

func (s *scenario) secondAddress() string { return cmp.Or(s.proxyAddress, s.members[0].address) }

func pick[T any](s *scenario, choices ...T) T { return choices[s.random.IntN(len(choices))] }

func (s *scenario) note(parts ...any) { s.transcript = append(s.transcript, fmt.Sprintln(parts...)) }

// pastRevision is above the compaction, or the newest one.
func (s *scenario) pastRevision() int64 {
	return s.revision - s.random.Int64N(max(s.revision-s.compacted, 1))
}

func (s *scenario) commit(ops ...clientv3.Op) {
	s.revision = must(s.writer.Txn(s.ctx).Then(ops...).Commit()).Header.Revision
}

func (s *scenario) value(size int) string {
	return strings.Repeat(fmt.Sprintf("%08x", s.random.Uint32()), size/8)
}

func (s *scenario) write() {
	for range 1 + s.random.IntN(6) {
		key := fmt.Sprintf("%s%04d", pick(s, prefixes...), s.random.IntN(10))
		put := clientv3.OpPut(key, s.value(pick(s, 0, 16, 16, 16, 600, 7000, 7000, 400_000)))
		s.commit(pick(s, put, put, put, clientv3.OpDelete(key)))
	}
}

func (s *scenario) fill() {
	prefix, size := pick(s, prefixes...), pick(s, 8, 8, 2000)
	for batch := range 1 + s.random.IntN(7) {
		ops := make([]clientv3.Op, 128)
		for i, n := range s.random.Perm(len(ops)) {
			ops[i] = clientv3.OpPut(fmt.Sprintf("%s%04d", prefix, batch*len(ops)+n), s.value(size))
		}
		s.commit(ops...)
	}
}

func (s *scenario) deletePrefix() {
	s.commit(clientv3.OpDelete(pick(s, prefixes...)+"0", clientv3.WithPrefix()))
}

func (s *scenario) deleteHuge() {
	prefix := pick(s, prefixes...) + "huge/"
	var ops []clientv3.Op
	for n := range hugeKeys {
		if ops = append(ops, clientv3.OpPut(fmt.Sprint(prefix, n), "v")); len(ops) == 125 {
			s.commit(ops...)
			ops = nil
		}
	}
	s.commit(clientv3.OpDelete(prefix, clientv3.WithPrefix()))
	s.write()
}

// snapshot lets the member of the clients miss so much that it has to install a snapshot.
func (s *scenario) snapshot() {
	if len(s.members) == 1 {
		return
	}
	s.writer = s.dial(s.members[1].address, "root")
	// These entries make no revision, so the servers may need different numbers of them.
	fill := func(count, size int) {
		never := clientv3.Compare(clientv3.Version("none"), ">", 0)
		for range count {
			must(s.writer.Txn(s.ctx).If(never).Then(clientv3.OpPut("none", strings.Repeat("v", size))).Commit())
		}
	}
	missed := func() { pick(s, s.write, s.fill, s.deletePrefix, s.deleteHuge)() }
	for before, wait := s.snapshots(), time.Second; s.snapshots() == before; wait *= 2 {
		check(s.members[0].process.Process.Signal(syscall.SIGSTOP))
		// More than the buffers on the way to the member hold.
		fill(80, 250_000)
		missed()
		missed = func() {}
		for range 2 {
			fill(100, 1)
			time.Sleep(wait)
		}
		check(s.members[0].process.Process.Signal(syscall.SIGCONT))
		for _, err := s.direct.Get(s.ctx, marker); err != nil; _, err = s.direct.Get(s.ctx, marker) {
			check(s.ctx.Err())
		}
		// The member counts the snapshot after it has begun to serve it.
		time.Sleep(wait / 2)
	}
	s.writer = s.direct
	s.watch()
}

// churn makes revisions that only pausing clients watch. They are all alike, so their order does not matter.
func (s *scenario) churn() {
	done := make(chan error, pick(s, 100, 1100))
	for range cap(done) {
		go func() {
			_, err := s.direct.Put(s.ctx, "other", "value")
			done <- err
		}()
	}
	for range cap(done) {
		check(<-done)
	}
	s.revision += int64(cap(done))
}

func (s *scenario) watch() {
	client, key := pick(s, s.direct, s.second), pick(s, "w/", "w/a/", "w/a/", "w/b/", "w/c/"+marker)
	from, byHeader := pick(s, s.revision+1, s.pastRevision(), s.compacted+1), pick(s, true, false)
	var options []clientv3.OpOption
	if !strings.HasSuffix(key, marker) {
		options = append(options, clientv3.WithPrefix())
	}
	for _, option := range []clientv3.OpOption{clientv3.WithPrevKV(), clientv3.WithFragment(), clientv3.WithFilterDelete()} {
		if pick(s, true, false) {
			options = append(options, option)
		}
	}
	name := fmt.Sprintf("watch of %s from %d, second client %t, by header %t", key, from, client == s.second, byHeader)
	w := &watcher{name, make(chan reached, (steps+2)*len(prefixes))}
	s.watchers = append(s.watchers, w)
	go func() {
		var events digest
		streams := client.Watcher
		for s.ctx.Err() == nil {
			ctx, cancel := context.WithCancel(s.ctx)
			for response := range streams.Watch(ctx, key, append(options, clientv3.WithRev(from))...) {
				// The proxy refuses a new watch while its server restarts.
				if err := response.Err(); err != nil && client == s.second && !s.hasUsers && strings.Contains(err.Error(), "Unavailable") {
					break
				} else if err != nil && s.isEtcd && strings.Contains(err.Error(), "invalid auth token") {
					// etcd forgets its tokens with a snapshot. A new stream logs in again.
					streams = clientv3.NewWatcher(client)
					break
				} else if err != nil {
					w.markers <- reached{err: response.Err()}
				}
				for _, event := range response.Events {
					events.add(fmt.Sprintf("%s %s at %d, previous at %d", event.Type, event.Kv.Key, event.Kv.ModRevision, event.PrevKv.GetModRevision()), event)
					if from = event.Kv.ModRevision + 1; strings.HasSuffix(string(event.Kv.Key), marker) {
						w.markers <- reached{event.Kv.ModRevision, events, nil}
					}
				}
				if byHeader {
					from = max(from, response.Header.GetRevision()+1)
					break
				}
			}
			cancel()
		}
	}()
}

// settle waits until each watcher has all events, and notes what it has got.
func (s *scenario) settle() {
	var ops []clientv3.Op
	for _, prefix := range prefixes {
		ops = append(ops, clientv3.OpPut(prefix+marker, ""))
	}
	s.commit(ops...)
	for _, w := range s.watchers {
		var last reached
		for last.revision < s.revision {
			select {
			case last = <-w.markers:
				check(last.err)
			case <-s.ctx.Done():
				panic(w.name + " lacks events")
			}
		}
		s.note(w.name, last.events)
	}
}

func (s *scenario) rangeRequest() *pb.RangeRequest {
	return &pb.RangeRequest{
		Key: []byte(pick(s, prefixes...)), RangeEnd: []byte("w0"), Revision: pick(s, 0, s.pastRevision()),
		KeysOnly: pick(s, true, false), Limit: pick[int64](s, 0, 0, 500),
	}
}

var anySize = grpc.MaxCallRecvMsgSize(1 << 30)

func (s *scenario) list() {
	request := s.rangeRequest()
	request.MinModRevision = pick(s, 0, 0, s.pastRevision())
	response := must(clientv3.RetryKVClient(pick(s, s.direct, s.second)).Range(s.ctx, request, anySize, grpc.WaitForReady(true)))
	var keys digest
	for _, kv := range response.Kvs {
		keys.add(string(kv.Key), kv)
	}
	s.note("list", request, keys, response.Count, response.More)
}

// stream opens several streams, and reads them in turn.
func (s *scenario) stream() {
	request := s.rangeRequest()
	streams := make([]pb.KV_RangeStreamClient, pick(s, 1, 1, 12))
	for i := range streams {
		streams[i] = must(pb.NewKVClient(s.direct.ActiveConnection()).RangeStream(s.ctx, request, anySize))
	}
	for _, stream := range streams {
		var keys digest
		for chunk, err := stream.Recv(); err != io.EOF; chunk, err = stream.Recv() {
			for _, kv := range must(chunk, err).RangeResponse.Kvs {
				keys.add(string(kv.Key), kv)
			}
		}
		s.note("stream", request, keys)
	}
}

// pause adds a client that stops reading after some byte of its responses.
func (s *scenario) pause() {
	allowance := new(atomic.Int64)
	allowance.Store(1000 + s.random.Int64N(pick[int64](s, 1000, 100_000, 1_000_000)))
	s.allowances = append(s.allowances, allowance)
	address := pick(s, s.members[0].address, s.members[0].address, s.secondAddress())
	client := s.dial(address, "root", pausing(s.ctx, allowance), grpc.WithInitialWindowSize(1<<16))
	kv, request, from := pb.NewKVClient(client.ActiveConnection()), s.rangeRequest(), s.pastRevision()
	go client.Watch(s.ctx, "", clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(from))
	go kv.Range(s.ctx, request, anySize)
	for range pick(s, 0, 1, 30) {
		go kv.RangeStream(s.ctx, request, anySize)
	}
}

func (s *scenario) wake() {
	for _, allowance := range s.allowances {
		allowance.Add(s.random.Int64N(200_000))
	}
}

func (s *scenario) compact() {
	s.settle()
	s.compacted = s.pastRevision()
	must(s.direct.Compact(s.ctx, s.compacted))
	s.settle()
}

func (s *scenario) restart() {
	kill(s.members[0].process)
	s.start(0)
	must(s.direct.Get(s.ctx, prefixes[0]))
	must(s.second.Get(s.ctx, prefixes[0]))
}
