package main

import (
	"context"
	"errors"
	"fmt"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// A live and a resuming watcher get a value of 1 MiB, 3,000 changes and a deletion of 5,000 keys.
func largeWatches(ctx context.Context, client *clientv3.Client) error {
	const keys = prefix + "large/"
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	first, err := client.Put(ctx, prefix+"start", "")
	if err != nil {
		return err
	}
	watch := func() clientv3.WatchChan {
		return client.Watch(ctx, keys, clientv3.WithPrefix(), clientv3.WithRev(first.Header.Revision+1))
	}
	live := watch()
	if _, err := client.Put(ctx, keys+"0", strings.Repeat("v", 1<<20)); err != nil {
		return err
	}
	for n := range 3000 {
		puts := []clientv3.Op{clientv3.OpPut(fmt.Sprint(keys, n), "v"), clientv3.OpPut(fmt.Sprint(keys, 3000+n%2000), "v")}
		if _, err := client.Txn(ctx).Then(puts...).Commit(); err != nil {
			return err
		}
	}
	if _, err := client.Delete(ctx, keys, clientv3.WithPrefix()); err != nil {
		return err
	}
	return errors.Join(hasLargeEvents("live", live), hasLargeEvents("resumed", watch()))
}

func hasLargeEvents(what string, responses clientv3.WatchChan) error {
	var events, bytes, deletions int
	for response := range responses {
		if err := response.Err(); err != nil {
			return err
		}
		for _, event := range response.Events {
			events++
			bytes += len(event.Kv.Value)
			if event.Type == clientv3.EventTypeDelete {
				deletions++
			}
		}
		if deletions > 0 {
			break
		}
	}
	return same(what+" events, bytes and deletions", []int{events, bytes, deletions}, []int{11_001, 1<<20 + 6000, 5000})
}
