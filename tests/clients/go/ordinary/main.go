// Does one ordinary operation with etcd's Go client, and prints its seconds. `cargo xtask compare ordinary`
// calls it for each operation in turn, so later ones find the data of earlier ones. Without an operation, it
// prints their names. Each operation checks the number of keys or events that it gets.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// A run is one operation on one cluster.
type run struct {
	*clientv3.Client
	ctx   context.Context
	begin time.Time
	// The sizes of the data, as a percentage.
	scale int
}

type operation struct {
	name string
	do   func(*run) error
}

func main() {
	endpoints := flag.String("endpoints", "", "client addresses, separated by commas")
	scale := flag.Int("scale", 100, "number of keys and calls, as a percentage")
	flag.Parse()
	if flag.NArg() == 0 {
		for _, it := range operations {
			fmt.Println(it.name)
		}
		return
	}
	if err := measure(flag.Arg(0), strings.Split(*endpoints, ","), *scale); err != nil {
		fmt.Fprintf(os.Stderr, "%s: %v\n", flag.Arg(0), err)
		os.Exit(1)
	}
}

func measure(name string, endpoints []string, scale int) error {
	at := slices.IndexFunc(operations, func(it operation) bool { return it.name == name })
	if at < 0 {
		return errors.New("no such operation")
	}
	client, err := dial(endpoints, "")
	if err != nil {
		return err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	defer cancel()
	r := &run{Client: client, ctx: ctx, scale: scale}
	if _, err := r.revision(); err != nil {
		return err
	}
	r.startClock()
	if err := operations[at].do(r); err != nil {
		return err
	}
	fmt.Println(time.Since(r.begin).Seconds())
	return nil
}

// dial logs in if there is a user, whose password is its name.
func dial(endpoints []string, user string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{
		Endpoints: endpoints, Username: user, Password: user,
		DialTimeout: 10 * time.Second, Logger: zap.NewNop(),
	})
}

// startClock leaves what came before it out of the time.
func (r *run) startClock() { r.begin = time.Now() }

func (r *run) scaled(count int) int { return max(1, count*r.scale/100) }

func (r *run) revision() (int64, error) {
	response, err := r.Get(r.ctx, "none")
	if err != nil {
		return 0, err
	}
	return response.Header.Revision, nil
}

// spread makes so many calls, each with its number, from clients that wait for each response.
func spread(calls, clients int, call func(int) error) error {
	var next atomic.Int64
	var group sync.WaitGroup
	failures := make([]error, clients)
	for client := range clients {
		group.Go(func() {
			for failures[client] == nil {
				number := int(next.Add(1)) - 1
				if number >= calls {
					return
				}
				failures[client] = call(number)
			}
		})
	}
	group.Wait()
	return errors.Join(failures...)
}

func expect(what string, found, wanted int) error {
	if found != wanted {
		return fmt.Errorf("%d %s instead of %d", found, what, wanted)
	}
	return nil
}

// A dataset is a prefix with values of one size.
type dataset struct {
	prefix string
	keys   int
	size   int
	source string
}

var (
	small  = dataset{"/small/", 200_000, 300, text}
	medium = dataset{"/medium/", 20_000, 10_000, text}
	large  = dataset{"/large/", 2_000, 100_000, text}
	huge   = dataset{"/huge/", 200, 1 << 20, noise}
)

// Values are parts of these, which are long enough that two values seldom overlap.
var text, noise = sources(16 << 20)

func sources(size int) (string, string) {
	stream := rand.NewChaCha8([32]byte{})
	random := rand.New(stream)
	fields := strings.Fields("name namespace uid image ready phase reason message port path node owner kind type")
	var words strings.Builder
	for words.Len() < size {
		fmt.Fprintf(&words, `"%s":"%s-%d",`, fields[random.IntN(len(fields))], fields[random.IntN(4)], random.IntN(100))
	}
	bytes := make([]byte, size)
	_, _ = stream.Read(bytes)
	return words.String(), string(bytes)
}

// key spreads consecutive numbers over a hundred folders, so the order of the keys is not that of their writes.
func (d dataset) key(number int) string {
	return fmt.Sprintf("%s%02d/%07d", d.prefix, number%100, number)
}

func (d dataset) value() string {
	at := rand.IntN(len(d.source) - d.size)
	return d.source[at : at+d.size]
}
