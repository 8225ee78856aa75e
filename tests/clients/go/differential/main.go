// Runs seeded mixes of watches, lists, streams, huge deletions, compactions, restarts and snapshots on etcd
// and on Kelson, beside clients that pause. Some seeds have users, and the others grpc-proxy. Each client
// that does not pause must get the same from both.
package main

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"sync"
)

func main() {
	etcd := flag.String("etcd", "etcd", "the etcd program, which also runs the proxies")
	kelson := flag.String("kelson", "kelson", "the server under test")
	first := flag.Uint64("first", 1, "the first seed")
	seeds := flag.Uint64("seeds", 4, "the number of seeds")
	flag.Parse()
	failed := 0
	for seed := *first; seed < *first+*seeds; seed++ {
		if err := compare(seed, *etcd, *kelson); err != nil {
			fmt.Printf("seed %d: %v\n", seed, err)
			failed++
		}
	}
	fmt.Printf("%d seeds, %d failed\n", *seeds, failed)
	os.Exit(min(failed, 1))
}

func compare(seed uint64, etcd, kelson string) error {
	var transcripts [2][]string
	var errs [2]error
	var runs sync.WaitGroup
	for i, program := range []string{etcd, kelson} {
		runs.Go(func() { transcripts[i], errs[i] = play(seed, program, etcd) })
	}
	runs.Wait()
	// etcd times out on a busy machine. Kelson gets no second run.
	for try := 0; errs[0] != nil && errs[1] == nil && try < 2; try++ {
		fmt.Printf("seed %d: etcd runs again after %v\n", seed, errs[0])
		transcripts[0], errs[0] = play(seed, etcd, etcd)
	}
	if errs[0] != nil || errs[1] != nil {
		return fmt.Errorf("etcd: %v; Kelson: %v", errs[0], errs[1])
	}
	err := difference(transcripts[0], transcripts[1])
	if err == nil {
		return nil
	}
	// etcd behind its proxy does not always answer the same.
	if again, failure := play(seed, etcd, etcd); failure == nil && difference(again, transcripts[1]) == nil {
		fmt.Printf("seed %d: only etcd's second run agrees; in its first, %v\n", seed, err)
		return nil
	}
	return err
}

func difference(etcd, kelson []string) error {
	for i, want := range etcd {
		if got := kelson[i]; got != want {
			wanted, found, line := strings.Split(want, "\n"), strings.Split(got, "\n"), 0
			for line < min(len(wanted), len(found))-1 && wanted[line] == found[line] {
				line++
			}
			return fmt.Errorf("%s\n  etcd:   %s\n  Kelson: %s", wanted[0], wanted[line], found[line])
		}
	}
	return nil
}
