// Checks etcd's Go client against the gateways whose URLs are the arguments. Run by go.rs.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"reflect"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/etcdserver/api/v3rpc/rpctypes"
)

const workers = 4

var (
	ctx    = context.Background()
	stdin  = bufio.NewReader(os.Stdin)
	client *clientv3.Client
)

func main() {
	config := clientv3.Config{Endpoints: os.Args[1:], DialTimeout: time.Minute, Username: "go", Password: "go-secret"}
	client = must(clientv3.New(config))
	keyValues()
	leases()
	watch()
	mutex()
	election()
	transactionalMemory()
}

func keyValues() {
	first := must(client.Put(ctx, "kv/a", "1")).Header.Revision
	must(client.Put(ctx, "kv/b", "2"))
	equal(string(must(client.Put(ctx, "kv/a", "3", clientv3.WithPrevKV())).PrevKv.Value), "1")
	equal(get("kv/a", clientv3.WithRev(first)), "1")

	descending := clientv3.WithSort(clientv3.SortByKey, clientv3.SortDescend)
	page := must(client.Get(ctx, "kv/", clientv3.WithPrefix(), clientv3.WithLimit(1), descending))
	equal([]any{string(page.Kvs[0].Key), page.Count, page.More}, []any{"kv/b", int64(2), true})

	isNew := clientv3.Compare(clientv3.CreateRevision("kv/a"), "=", 0)
	txn := must(client.Txn(ctx).If(isNew).Then(clientv3.OpPut("kv/a", "4")).Else(clientv3.OpGet("kv/a")).Commit())
	equal(txn.Succeeded, false)
	equal(string(txn.Responses[0].GetResponseRange().Kvs[0].Value), "3")

	deleted := must(client.Delete(ctx, "kv/", clientv3.WithPrefix()))
	equal(deleted.Deleted, int64(2))
	must(client.Compact(ctx, deleted.Header.Revision))
	_, err := client.Get(ctx, "kv/a", clientv3.WithRev(first))
	equal(err, rpctypes.ErrCompacted)
	equal((<-client.Watch(ctx, "kv/a", clientv3.WithRev(first))).CompactRevision, deleted.Header.Revision)
}

func leases() {
	lease := must(client.Grant(ctx, 600)).ID
	must(client.Put(ctx, "leased", "1", clientv3.WithLease(lease)))
	killLeader()
	equal(must(client.KeepAliveOnce(ctx, lease)).TTL, int64(600))
	equal(must(client.TimeToLive(ctx, lease, clientv3.WithAttachedKeys())).Keys, [][]byte{[]byte("leased")})
	must(client.Revoke(ctx, lease))
	equal(get("leased"), "")
	_, err := client.KeepAliveOnce(ctx, lease)
	equal(err, rpctypes.ErrLeaseNotFound)
}

// Each put must be applied once and reported once, although the client never retries one.
func watch() {
	events := client.Watch(clientv3.WithRequireLeader(ctx), "watched", clientv3.WithCreatedNotify())
	equal((<-events).Created, true)
	puts := repeatThroughKill(func(int) { must(client.Put(ctx, "watched", "")) })
	must(client.Delete(ctx, "watched"))
	seen := int64(0)
	for response := range events {
		check(response.Err())
		for _, event := range response.Events {
			if event.Type == clientv3.EventTypeDelete {
				equal(seen, puts)
				return
			}
			seen++
			equal(event.Kv.Version, seen)
		}
	}
	panic("the watch ended")
}

// Two holders at the same time would lose an increment.
func mutex() {
	var mutexes [workers]*concurrency.Mutex
	for worker := range mutexes {
		mutexes[worker] = concurrency.NewMutex(must(concurrency.NewSession(client)), "mutex")
	}
	increments := repeatThroughKill(func(worker int) {
		check(mutexes[worker].Lock(ctx))
		must(client.Put(ctx, "guarded", increment(get("guarded"))))
		check(mutexes[worker].Unlock(ctx))
	})
	equal(get("guarded"), fmt.Sprint(increments))
}

func election() {
	first := concurrency.NewElection(must(concurrency.NewSession(client)), "election")
	second := concurrency.NewElection(must(concurrency.NewSession(client)), "election")
	check(first.Campaign(ctx, "first"))
	leaders := second.Observe(ctx)
	equal(string((<-leaders).Kvs[0].Value), "first")
	elected := make(chan error, 1)
	go func() { elected <- second.Campaign(ctx, "second") }()

	killLeader()
	check(first.Proclaim(ctx, "still first"))
	equal(string((<-leaders).Kvs[0].Value), "still first")
	equal(len(elected), 0)
	check(first.Resign(ctx))
	check(<-elected)
	equal(string((<-leaders).Kvs[0].Value), "second")
}

func transactionalMemory() {
	increments := repeatThroughKill(func(int) {
		must(concurrency.NewSTM(client, func(memory concurrency.STM) error {
			memory.Put("left", increment(memory.Get("left")))
			memory.Put("right", increment(memory.Get("right")))
			return nil
		}))
	})
	equal([]string{get("left"), get("right")}, []string{fmt.Sprint(increments), fmt.Sprint(increments)})
}

// Calls step in a loop on each worker, before, during and after a leader kill. Returns the number of calls.
func repeatThroughKill(step func(worker int)) int64 {
	var started, finished sync.WaitGroup
	var recovered atomic.Bool
	var steps atomic.Int64
	for worker := 0; worker < workers; worker++ {
		started.Add(1)
		finished.Add(1)
		go func(worker int) {
			defer finished.Done()
			countedStep := func() { step(worker); steps.Add(1) }
			countedStep()
			started.Done()
			for !recovered.Load() {
				countedStep()
			}
			countedStep()
		}(worker)
	}
	started.Wait()
	killLeader()
	recovered.Store(true)
	finished.Wait()
	return steps.Load()
}

func killLeader() {
	fmt.Println("kill the leader")
	must(stdin.ReadString('\n'))
}

// Returns a key's value, or "" if the key does not exist.
func get(key string, options ...clientv3.OpOption) string {
	if found := must(client.Get(ctx, key, options...)).Kvs; len(found) > 0 {
		return string(found[0].Value)
	}
	return ""
}

func increment(number string) string {
	if number == "" {
		return "1"
	}
	return strconv.Itoa(must(strconv.Atoi(number)) + 1)
}

func equal(actual, expected any) {
	if !reflect.DeepEqual(actual, expected) {
		panic(fmt.Sprintf("got %v, expected %v", actual, expected))
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
