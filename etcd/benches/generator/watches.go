// The loads of watchers.
//
// They use the gRPC stubs on the client's connection. The client itself would need a goroutine for each watch, and
// would hide a broken stream by resuming it.
package main

import (
	"errors"
	"fmt"
	"math"
	"strconv"
	"sync"

	"go.etcd.io/etcd/clientv3"
	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
	"google.golang.org/grpc"
)

const (
	watchesPerStream = 100
	smallValueBytes  = 64
	largeValueBytes  = 1_000_000
)

// watch is a watch that expects exactly one event for each of count consecutive keys, in any order of the keys.
type watch struct {
	first, count int
	// The revision to start from, or 0 for the next one.
	start int64

	// Whether each key has had its event, and how many have.
	seen     []bool
	received int
	// The revision of the latest event.
	revision int64
}

// add checks the events of a response, and counts them.
func (watch *watch) add(response *pb.WatchResponse) error {
	if response.Canceled {
		return fmt.Errorf("cancelled with the reason %q", response.CancelReason)
	}
	for _, event := range response.Events {
		number, err := strconv.Atoi(string(event.Kv.Key[len(prefix):]))
		index := number - watch.first
		switch {
		case err != nil || index < 0 || index >= watch.count || watch.seen[index]:
			return fmt.Errorf("an unexpected or repeated event for %s", event.Kv.Key)
		case event.Kv.ModRevision < watch.revision:
			return fmt.Errorf("revision %d follows revision %d", event.Kv.ModRevision, watch.revision)
		case event.Type == clientv3.EventTypeDelete && event.PrevKv == nil:
			return fmt.Errorf("the deletion of %s lacks the previous value", event.Kv.Key)
		}
		watch.seen[index], watch.revision = true, event.Kv.ModRevision
		watch.received++
	}
	return nil
}

// request returns the request that creates the watch.
func (watch *watch) request(id int) *pb.WatchRequest {
	create := &pb.WatchCreateRequest{Key: []byte(key(watch.first)), WatchId: int64(id), StartRevision: watch.start}
	if watch.count > 1 {
		create.RangeEnd = []byte(key(watch.first + watch.count))
	}
	create.PrevKv = true
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
}

func openStream(client *clientv3.Client) (pb.Watch_WatchClient, error) {
	stub := pb.NewWatchClient(client.ActiveConnection())
	return stub.Watch(background, grpc.WaitForReady(true), grpc.MaxCallRecvMsgSize(math.MaxInt32))
}

// follow creates watches on one new stream, and calls onCreated once they all exist. It returns when they have received
// all their events, or at the first error. The stream stays open.
func follow(client *clientv3.Client, watches []watch, onCreated func()) error {
	stream, err := openStream(client)
	if err != nil {
		return err
	}
	requests := make([]*pb.WatchRequest, len(watches))
	for index := range watches {
		// The id 0 would let the server choose.
		requests[index] = watches[index].request(index + 1)
		watches[index].seen = make([]bool, watches[index].count)
	}
	go func() {
		for _, request := range requests {
			// Recv reports the reason if this fails.
			stream.Send(request)
		}
	}()
	for created, complete := 0, 0; complete < len(watches); steps.Add(1) {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		if response.WatchId < 1 || response.WatchId > int64(len(watches)) {
			return fmt.Errorf("a response for no watch: %.200v", response)
		}
		watch := &watches[response.WatchId-1]
		if err := watch.add(response); err != nil {
			return err
		}
		if response.Created {
			if created++; created == len(watches) {
				onCreated()
			}
		}
		if len(response.Events) > 0 && watch.received == watch.count {
			complete++
			record("a watch", nil)
		}
	}
	return nil
}

// watchDuring creates count watches, which describe returns by number. It then calls change, and waits until each watch
// has received all its events. A stream has at most perStream watches, and every client gets a stream if possible.
func (clients pool) watchDuring(count, perStream int, describe func(number int) watch, change func()) {
	streams := (count + perStream - 1) / perStream
	for streams < len(clients) && streams < count {
		streams++
	}
	var created, complete sync.WaitGroup
	created.Add(streams)
	complete.Add(streams)
	for stream := 0; stream < streams; stream++ {
		var watches []watch
		for number := stream; number < count; number += streams {
			watches = append(watches, describe(number))
		}
		go func(client *clientv3.Client) {
			var once sync.Once
			onCreated := func() { once.Do(created.Done) }
			record("a watch stream", follow(client, watches, onCreated))
			// A stream that has failed must not delay the changes.
			onCreated()
			complete.Done()
		}(clients.pick(stream))
	}
	created.Wait()
	change()
	complete.Wait()
}

// prepare stores count keys, and waits until all members have them. It returns the revision of the first change.
func prepare(clients pool, count, valueBytes int) int64 {
	before, err := clients[0].Put(background, "before", "")
	if !record("a put", err) {
		finish()
	}
	clients.store(count, valueBytes, nil)
	// A watch on a member that lags would report these puts as new changes.
	for number := range endpoints {
		clients[number:].expectKeys(count)
	}
	waitForEndOfInput()
	return before.Header.Revision + 1
}

func (clients pool) deleteAll() {
	_, err := clients[0].Delete(background, prefix, clientv3.WithPrefix())
	record("a delete", err)
}

func prefixPuts() {
	const puts = 10
	waitForEndOfInput()
	clients := newPool(connections)
	describe := func(int) watch { return watch{count: puts} }
	clients.watchDuring(*size, watchesPerStream, describe, func() { clients.putEach(puts, smallValueBytes, callers) })
}

// prefixLargeRevisions deletes 5 MB in one revision.
func prefixLargeRevisions() {
	const keys, valueBytes = 5000, 1000
	clients := newPool(connections)
	prepare(clients, keys, valueBytes)
	clients.watchDuring(*size, watchesPerStream, func(int) watch { return watch{count: keys} }, clients.deleteAll)
}

func prefixCatchUp() {
	const changes = 1000
	clients := newPool(connections)
	start := prepare(clients, changes, smallValueBytes)
	clients.watchDuring(*size, watchesPerStream, func(int) watch { return watch{count: changes, start: start} }, func() {})
}

func singleKey(number int) watch { return watch{first: number, count: 1} }

// keysPuts watches each key and then writes it, with this number of clients and of watches on a stream.
func keysPuts(clientCount, perStream int) {
	waitForEndOfInput()
	clients := newPool(clientCount)
	clients.watchDuring(*size, perStream, singleKey, func() { clients.putEach(*size, smallValueBytes, callers) })
}

func keysLargeRevisions() {
	clients := newPool(connections)
	prepare(clients, *size, smallValueBytes)
	clients.watchDuring(*size, watchesPerStream, singleKey, clients.deleteAll)
}

// rangesLargeRevisions gives each watcher more events of one revision than a node sends in a watch's first frame.
func rangesLargeRevisions() {
	const keysPerWatch, valueBytes = 20, 1000
	clients := newPool(connections)
	prepare(clients, *size*keysPerWatch, valueBytes)
	describe := func(number int) watch { return watch{first: number * keysPerWatch, count: keysPerWatch} }
	clients.watchDuring(*size, watchesPerStream, describe, clients.deleteAll)
}

// keysCatchUp lets the history grow with the watchers, which exposes a server that reads all of it for each of them.
func keysCatchUp() {
	const changesPerWatch = 10
	clients := newPool(connections)
	start := prepare(clients, *size*changesPerWatch, smallValueBytes)
	describe := func(number int) watch { return watch{first: number * changesPerWatch, count: 1, start: start} }
	clients.watchDuring(*size, watchesPerStream, describe, func() {})
}

// unreadWatches checks that a connection still serves puts, gets and a watch while other streams on it are not read.
func unreadWatches() {
	// The 6 MB exceed the 4 MiB that the proxy buffers for a stream.
	const puts, valueBytes = 60, 100_000
	waitForEndOfInput()
	// A fixed window keeps gRPC from buffering up to 16 MiB more for each stream.
	clients := pool{newClient(endpoints[:1], 0, grpc.WithInitialWindowSize(64<<10))}
	all := watch{count: puts}
	inParallel(*size, callers, func(int) { record("an unread watch", abandon(clients[0], all.request(1))) })
	clients.watchDuring(1, 1, func(int) watch { return all }, func() { clients.putEach(puts, valueBytes, callers) })
	clients.expectKeys(puts)
	clients.watchDuring(puts, watchesPerStream, singleKey, func() { clients.putEach(puts, smallValueBytes, callers) })
}

// abandon creates a watch on a new stream, and reads nothing but the confirmation.
func abandon(client *clientv3.Client, request *pb.WatchRequest) error {
	stream, err := openStream(client)
	if err != nil {
		return err
	}
	if err := stream.Send(request); err != nil {
		return err
	}
	response, err := stream.Recv()
	if err == nil && response.Canceled {
		return errors.New(response.CancelReason)
	}
	return err
}
