// The loads of large users, which the flag -load selects. ../loads/mod.rs runs them.
//
// A load first stores the data that it needs. The program then prints "ready", and waits until its standard input is
// closed. After the load, it prints one line: [checks that passed, checks that failed, the first error].
//
// A check is a call, or a result such as "this watch has received all its events". No call has a deadline. Instead,
// the load fails if nothing has made progress for the time in -hang.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
)

const (
	// The number of connections, unless the load is about connections. They are spread over the endpoints.
	connections = 12
	// The number of concurrent calls. It is high, so that a slow disk has many calls to share each sync.
	callers = 1000
	// The number of puts in each transaction that stores data. etcd allows 128 by default.
	putsPerTransaction = 100
	// The number of those transactions in flight.
	transactionsInFlight = 8
	// The time between two lines about the progress.
	reportInterval = 10 * time.Second
	// The prefix of all keys that key returns.
	prefix = "/load/"
)

var (
	load      = flag.String("load", "", "the name of a load; it replaces -op")
	size      = flag.Int("size", 1, "the size of the load")
	usesProxy = flag.Bool("proxy", false, "whether the load reaches each endpoint through a proxy")
	period    = flag.Duration("period", 0, "the TTL of the leases, and the length of the load idle")
	hang      = flag.Duration("hang", timeout, "the time without progress after which a load fails")
)

var loads = map[string]func(){
	"prefix-puts":            prefixPuts,
	"prefix-large-revisions": prefixLargeRevisions,
	"prefix-catch-up":        prefixCatchUp,
	"keys-puts":              func() { keysPuts(connections, watchesPerStream) },
	"keys-large-revisions":   keysLargeRevisions,
	"keys-catch-up":          keysCatchUp,
	"ranges-large-revisions": rangesLargeRevisions,
	"unread-watches":         unreadWatches,
	"streams":                func() { keysPuts(1, 1) },
	"connections":            func() { keysPuts(*size, 1) },
	"burst":                  func() { burst(smallValueBytes) },
	"leases":                 leases,
	"lists":                  lists,
	"large-values":           largeValues,
	"large-burst":            func() { burst(largeValueBytes) },
	"locks":                  locks,
	"idle":                   idle,
}

var (
	background = context.Background()
	endpoints  []string
	// Increases whenever the load makes progress.
	steps atomic.Int64
	// The outcomes of the checks so far.
	outcomes struct {
		sync.Mutex
		passed, failed int
		firstError     string
	}
)

func runLoad() {
	run := loads[*load]
	if run == nil {
		log.Fatalf("unknown load %q", *load)
	}
	for _, endpoint := range flag.Args() {
		if *usesProxy {
			endpoint = startProxy(endpoint)
		}
		endpoints = append(endpoints, endpoint)
	}
	go superviseProgress()
	run()
	finish()
}

// record counts a check, which has failed unless err is nil. It returns whether the check has passed.
func record(what string, err error) bool {
	steps.Add(1)
	outcomes.Lock()
	defer outcomes.Unlock()
	if err == nil {
		outcomes.passed++
		return true
	}
	if outcomes.failed++; outcomes.failed == 1 {
		outcomes.firstError = fmt.Sprintf("%s: %v", what, err)
	}
	return false
}

// expect returns an error unless the two numbers are equal.
func expect(what string, actual, expected int) error {
	if actual != expected {
		return fmt.Errorf("%d %s instead of %d", actual, what, expected)
	}
	return nil
}

// finish prints the outcomes, and exits.
func finish() {
	outcomes.Lock()
	check(json.NewEncoder(os.Stdout).Encode([]any{outcomes.passed, outcomes.failed, outcomes.firstError}))
	os.Exit(0)
}

// superviseProgress reports the progress of a long load, and ends a load that hangs.
func superviseProgress() {
	seen, seenAt, reportedAt := int64(0), time.Now(), time.Now()
	for range time.Tick(time.Second) {
		if current := steps.Load(); current != seen {
			seen, seenAt = current, time.Now()
		} else if time.Since(seenAt) > *hang {
			record("the load hangs", fmt.Errorf("no progress for %v", *hang))
			finish()
		}
		if time.Since(reportedAt) >= reportInterval {
			reportedAt = time.Now()
			outcomes.Lock()
			fmt.Fprintf(os.Stderr, "    so far, %d checks have passed and %d failed\n", outcomes.passed, outcomes.failed)
			outcomes.Unlock()
		}
	}
}

// wait sleeps for duration, which does not count as a hang.
func wait(duration time.Duration) {
	for end := time.Now().Add(duration); time.Now().Before(end); steps.Add(1) {
		time.Sleep(100 * time.Millisecond)
	}
}

// inParallel calls action with each number below count, from at most limit goroutines, and waits for all of them.
func inParallel(count, limit int, action func(number int)) {
	var next atomic.Int64
	var group sync.WaitGroup
	for started := 0; started < limit && started < count; started++ {
		group.Add(1)
		go func() {
			defer group.Done()
			for number := int(next.Add(1)) - 1; number < count; number = int(next.Add(1)) - 1 {
				action(number)
			}
		}()
	}
	group.Wait()
}

func key(number int) string { return fmt.Sprintf("%s%010d", prefix, number) }

// pool is a list of clients, each of which has one connection.
type pool []*clientv3.Client

// newPool returns count clients, which connect in the background.
func newPool(count int) (clients pool) {
	for number := 0; number < count; number++ {
		clients = append(clients, newClient([]string{endpoints[number%len(endpoints)]}, number))
		steps.Add(1)
	}
	return clients
}

// pick returns the clients in turn as number increases.
func (clients pool) pick(number int) *clientv3.Client { return clients[number%len(clients)] }

// store writes the first count keys in transactions. options returns the options of a key's put, and may be nil.
func (clients pool) store(count, valueBytes int, options func(number int) []clientv3.OpOption) {
	value := strings.Repeat("v", valueBytes)
	inParallel((count+putsPerTransaction-1)/putsPerTransaction, transactionsInFlight, func(batch int) {
		var puts []clientv3.Op
		for number := batch * putsPerTransaction; number < count && len(puts) < putsPerTransaction; number++ {
			var chosen []clientv3.OpOption
			if options != nil {
				chosen = options(number)
			}
			puts = append(puts, clientv3.OpPut(key(number), value, chosen...))
		}
		_, err := clients.pick(batch).Txn(background).Then(puts...).Commit()
		record("a transaction", err)
	})
}

// putEach writes each of the first count keys with a put of its own, and has at most inFlight of them in flight.
func (clients pool) putEach(count, valueBytes, inFlight int) {
	value := strings.Repeat("v", valueBytes)
	inParallel(count, inFlight, func(number int) {
		_, err := clients.pick(number).Put(background, key(number), value)
		record("a put", err)
	})
}

// expectKeys checks that exactly count keys exist.
func (clients pool) expectKeys(count int) {
	response, err := clients[0].Get(background, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err == nil {
		err = expect("keys", int(response.Count), count)
	}
	record("counting the keys", err)
}
