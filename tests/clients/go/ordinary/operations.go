package main

import (
	"context"
	"encoding/base64"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// In the order in which they run.
var operations = []operation{
	{"txn of 100 puts, 300 B", fillSmall},
	{"put 10 kB, 32 clients", puts(medium, 32)},
	{"put 100 kB, 8 clients", puts(large, 8)},
	{"put 1 MiB random, 1 client", puts(huge, 1)},
	{"get 10 kB, 32 clients", gets(medium, 30_000, 32)},
	{"get 100 kB, 8 clients", gets(large, 4_000, 8)},
	{"get 1 MiB, 1 client", gets(huge, 400, 1)},
	{"list 10 kB at once", lists(medium, 3)},
	{"list 10 kB in pages", pages(medium, 3)},
	{"list 300 B at once", lists(small, 2)},
	{"list 300 B in pages", pages(small, 1)},
	{"list keys only", lists(small, 3, clientv3.WithKeysOnly())},
	{"list 40 of 10 kB, 8 clients", shortLists},
	{"count", counts},
	{"newest of a prefix", newest},
	{"list 10 kB beside writes", listsBesideWrites},
	{"overwrite 300 B", fillSmall},
	{"list at an old revision", oldLists},
	{"watch history, 300 B", history(small, 2)},
	{"watch history, 10 kB", history(medium, 1)},
	{"200 watchers of 10 kB", watchers},
	{"open and close watches", shortWatches},
	{"lease grant, put, revoke", leases},
	{"one lock, 16 contenders", locks},
	{"new connection and a get", connections},
	{"JSON put", requests(3_000, "/v3/kv/put", `{"key":"%s","value":"%s"}`, "json", small.value())},
	{"JSON get", requests(5_000, "/v3/kv/range", `{"key":"%s"}`, "json")},
	{"JSON list", requests(20, "/v3/kv/range", `{"key":"%s","range_end":"%s"}`, "/small/00/", "/small/01/")},
	{"metrics", requests(200, "/metrics", "")},
	{"health", requests(2_000, "/health", "")},
	{"status and members", statuses},
	{"hashkv", hashes},
	{"get and put with 500 permissions", permissions},
}

func fillSmall(r *run) error {
	keys := r.scaled(small.keys)
	return spread((keys+99)/100, 8, func(batch int) error {
		var puts []clientv3.Op
		for number := batch * 100; number < min(keys, batch*100+100); number++ {
			puts = append(puts, clientv3.OpPut(small.key(number), small.value()))
		}
		_, err := r.Txn(r.ctx).Then(puts...).Commit()
		return err
	})
}

func puts(d dataset, clients int) func(*run) error {
	return func(r *run) error {
		return spread(r.scaled(d.keys), clients, func(number int) error {
			_, err := r.Put(r.ctx, d.key(number), d.value())
			return err
		})
	}
}

// get demands so many keys.
func (r *run) get(key string, keys int, options ...clientv3.OpOption) error {
	response, err := r.Get(r.ctx, key, options...)
	if err != nil {
		return err
	}
	return expect("keys", len(response.Kvs), keys)
}

func gets(d dataset, calls, clients int) func(*run) error {
	return func(r *run) error {
		return spread(r.scaled(calls), clients, func(int) error {
			return r.get(d.key(rand.IntN(r.scaled(d.keys))), 1)
		})
	}
}

func lists(d dataset, calls int, options ...clientv3.OpOption) func(*run) error {
	return func(r *run) error {
		return spread(calls, 1, func(int) error {
			return r.get(d.prefix, r.scaled(d.keys), append(options, clientv3.WithPrefix())...)
		})
	}
}

// pages lists as kube-apiserver does: 500 keys at a time, all at the revision of the first page.
func pages(d dataset, calls int) func(*run) error {
	end := clientv3.WithRange(clientv3.GetPrefixRangeEnd(d.prefix))
	return func(r *run) error {
		return spread(calls, 1, func(int) error {
			keys := 0
			revision := int64(0)
			for from := d.prefix; ; {
				page, err := r.Get(r.ctx, from, end, clientv3.WithLimit(500), clientv3.WithRev(revision))
				if err != nil {
					return err
				}
				keys += len(page.Kvs)
				if !page.More {
					return expect("keys", keys, r.scaled(d.keys))
				}
				if revision == 0 {
					revision = page.Header.Revision
				}
				from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
			}
		})
	}
}

func shortLists(r *run) error {
	return spread(r.scaled(1_500), 8, func(call int) error {
		folder := fmt.Sprintf("%s%02d/", medium.prefix, call%100)
		return r.get(folder, min(40, r.scaled(medium.keys)/100), clientv3.WithPrefix(), clientv3.WithLimit(40))
	})
}

func counts(r *run) error {
	return spread(100, 1, func(int) error {
		response, err := r.Get(r.ctx, small.prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
		if err != nil {
			return err
		}
		return expect("keys", int(response.Count), r.scaled(small.keys))
	})
}

func newest(r *run) error {
	return spread(10, 1, func(int) error { return r.get(medium.prefix, 1, clientv3.WithLastRev()...) })
}

func listsBesideWrites(r *run) error {
	writing, stop := context.WithCancel(r.ctx)
	written := make(chan error)
	go func() {
		written <- spread(1<<30, 4, func(number int) error {
			_, err := r.Put(writing, fmt.Sprint("/beside/", number%100), small.value())
			return err
		})
	}()
	defer func() { <-written }()
	defer stop()
	return lists(medium, 3)(r)
}

// oldLists reads the revision before any small key was overwritten.
func oldLists(r *run) error {
	first, err := r.Get(r.ctx, small.prefix, clientv3.WithFirstRev()...)
	if err != nil {
		return err
	}
	r.startClock()
	return lists(small, 2, clientv3.WithRev(first.Kvs[0].ModRevision-1))(r)
}

// receive takes so many events from a watch.
func receive(watch clientv3.WatchChan, events int) error {
	received := 0
	for response := range watch {
		if err := response.Err(); err != nil {
			return err
		}
		if received += len(response.Events); received >= events {
			break
		}
	}
	return expect("events", received, events)
}

func history(d dataset, versions int) func(*run) error {
	return func(r *run) error {
		return receive(r.Watch(r.ctx, d.prefix, clientv3.WithPrefix(), clientv3.WithRev(1)), versions*r.scaled(d.keys))
	}
}

func watchers(r *run) error {
	events := r.scaled(200)
	watches := make([]clientv3.WatchChan, 200)
	for at := range watches {
		watches[at] = r.Watch(r.ctx, "/watched", clientv3.WithCreatedNotify())
		<-watches[at]
	}
	r.startClock()
	return spread(len(watches)+1, len(watches)+1, func(at int) error {
		if at < len(watches) {
			return receive(watches[at], events)
		}
		return spread(events, 1, func(int) error {
			_, err := r.Put(r.ctx, "/watched", medium.value())
			return err
		})
	})
}

func shortWatches(r *run) error {
	return spread(r.scaled(10_000), 8, func(number int) error {
		ctx, cancel := context.WithCancel(r.ctx)
		defer cancel()
		response := <-r.Watch(ctx, small.key(number), clientv3.WithCreatedNotify())
		if !response.Created {
			return fmt.Errorf("no watch: %w", response.Err())
		}
		return nil
	})
}

func leases(r *run) error {
	return spread(r.scaled(2_000), 16, func(number int) error {
		lease, err := r.Grant(r.ctx, 60)
		if err != nil {
			return err
		}
		if _, err := r.Put(r.ctx, fmt.Sprint("/leased/", number), "v", clientv3.WithLease(lease.ID)); err != nil {
			return err
		}
		_, err = r.Revoke(r.ctx, lease.ID)
		return err
	})
}

func locks(r *run) error {
	return spread(16, 16, func(int) error {
		session, err := concurrency.NewSession(r.Client)
		if err != nil {
			return err
		}
		defer session.Close()
		mutex := concurrency.NewMutex(session, "/lock")
		return spread(r.scaled(30), 1, func(int) error {
			if err := mutex.Lock(r.ctx); err != nil {
				return err
			}
			return mutex.Unlock(r.ctx)
		})
	})
}

func connections(r *run) error {
	return spread(r.scaled(1_000), 4, func(number int) error {
		client, err := dial(r.Endpoints(), "")
		if err != nil {
			return err
		}
		defer client.Close()
		return (&run{Client: client, ctx: r.ctx}).get(small.key(number), 1)
	})
}

// requests posts a body with its fields in base64, or gets the path if there is none.
func requests(calls int, path, format string, fields ...string) func(*run) error {
	var encoded []any
	for _, field := range fields {
		encoded = append(encoded, base64.StdEncoding.EncodeToString([]byte(field)))
	}
	body := fmt.Sprintf(format, encoded...)
	method := http.MethodPost
	if body == "" {
		method = http.MethodGet
	}
	return func(r *run) error {
		return spread(r.scaled(calls), 2, func(int) error {
			request, err := http.NewRequestWithContext(r.ctx, method, "http://"+r.Endpoints()[0]+path, strings.NewReader(body))
			if err != nil {
				return err
			}
			response, err := http.DefaultClient.Do(request)
			if err != nil {
				return err
			}
			defer response.Body.Close()
			if _, err := io.Copy(io.Discard, response.Body); err != nil {
				return err
			}
			return expect("as the status", response.StatusCode, http.StatusOK)
		})
	}
}

func statuses(r *run) error {
	return spread(r.scaled(1_000), 4, func(int) error {
		if _, err := r.Status(r.ctx, r.Endpoints()[0]); err != nil {
			return err
		}
		_, err := r.MemberList(r.ctx)
		return err
	})
}

func hashes(r *run) error {
	return spread(2, 1, func(int) error {
		_, err := r.HashKV(r.ctx, r.Endpoints()[0], 0)
		return err
	})
}

// permissions turns authentication on, and off again.
func permissions(r *run) error {
	for _, name := range []string{"root", "app"} {
		if _, err := r.UserAdd(r.ctx, name, name); err != nil {
			return err
		}
		if _, err := r.RoleAdd(r.ctx, name); err != nil {
			return err
		}
		if _, err := r.UserGrantRole(r.ctx, name, name); err != nil {
			return err
		}
	}
	key := func(number int) string { return fmt.Sprintf("/allowed/%03d/", number%500) }
	for number := range 500 {
		end := clientv3.GetPrefixRangeEnd(key(number))
		if _, err := r.RoleGrantPermission(r.ctx, "app", key(number), end, clientv3.PermissionType(clientv3.PermReadWrite)); err != nil {
			return err
		}
	}
	if _, err := r.AuthEnable(r.ctx); err != nil {
		return err
	}
	root, err := dial(r.Endpoints(), "root")
	if err != nil {
		return err
	}
	defer root.Close()
	client, err := dial(r.Endpoints(), "app")
	if err != nil {
		return err
	}
	defer client.Close()
	app := &run{Client: client, ctx: r.ctx}
	r.startClock()
	if err := spread(r.scaled(8_000), 16, func(number int) error {
		if _, err := app.Put(r.ctx, key(number), "v"); err != nil {
			return err
		}
		return app.get(key(number), 1)
	}); err != nil {
		return err
	}
	_, err = root.AuthDisable(r.ctx)
	return err
}
