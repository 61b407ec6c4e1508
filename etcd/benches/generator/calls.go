// The loads of leases, lists, large values and locks, and the idle cluster.
package main

import (
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
)

// leases holds leases with one key each for longer than their TTL. The client renews each after a third of its TTL.
func leases() {
	clients := newPool(connections)
	ids := make([]clientv3.LeaseID, *size)
	renewals := make([]<-chan *clientv3.LeaseKeepAliveResponse, *size)
	inParallel(*size, callers, func(number int) {
		lease, err := clients.pick(number).Grant(background, int64(period.Seconds()))
		if err == nil {
			ids[number] = lease.ID
			renewals[number], err = clients.pick(number).KeepAlive(background, lease.ID)
		}
		record("a grant", err)
	})
	clients.store(*size, smallValueBytes, func(number int) []clientv3.OpOption {
		return []clientv3.OpOption{clientv3.WithLease(ids[number])}
	})
	waitForEndOfInput()
	wait(*period * 4 / 3)
	for _, channel := range renewals {
		record("a lease", stillRenewed(channel))
	}
	clients.expectKeys(*size)
}

// stillRenewed returns an error if the client has closed the channel of a lease's renewals.
func stillRenewed(renewals <-chan *clientv3.LeaseKeepAliveResponse) error {
	for {
		select {
		case _, isOpen := <-renewals:
			if !isOpen {
				return errors.New("it has expired, or no renewal was confirmed in time")
			}
		default:
			return nil
		}
	}
}

// lists lets half of the clients read all keys in one call, and the others in pages, as Kubernetes does.
func lists() {
	const valueBytes, keysPerPage = 256, 500
	clients := newPool(connections)
	prepare(clients, *size, valueBytes)
	inParallel(len(clients), callers, func(number int) {
		record("a list", list(clients[number], int64(number%2*keysPerPage), valueBytes))
	})
}

// list reads and checks all keys at one revision, with limit keys in each call. A limit of 0 means all keys.
func list(client *clientv3.Client, limit int64, valueBytes int) error {
	end := clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix))
	for count, revision := 0, int64(0); ; steps.Add(1) {
		page, err := client.Get(background, key(count), end, clientv3.WithLimit(limit), clientv3.WithRev(revision))
		if err != nil {
			return err
		}
		for _, pair := range page.Kvs {
			if string(pair.Key) != key(count) || len(pair.Value) != valueBytes {
				return fmt.Errorf("%s with %d bytes is in the place of %s", pair.Key, len(pair.Value), key(count))
			}
			count++
		}
		if !page.More || len(page.Kvs) == 0 {
			return expect("keys", count, *size)
		}
		if revision == 0 {
			revision = page.Header.Revision
		}
	}
}

// largeValues writes values of 1 MB, and reads each of them through the next client.
func largeValues() {
	const inFlight = 16
	waitForEndOfInput()
	clients := newPool(connections)
	inParallel(*size, inFlight, func(number int) {
		value := strings.Repeat(key(number), largeValueBytes/len(key(number)))
		if _, err := clients.pick(number).Put(background, key(number), value); !record("a put", err) {
			return
		}
		response, err := clients.pick(number+1).Get(background, key(number))
		if err == nil && (len(response.Kvs) != 1 || string(response.Kvs[0].Value) != value) {
			err = fmt.Errorf("%s does not have the value that was written", key(number))
		}
		record("a get", err)
	})
}

// burst sends all its puts at the same time. On slow disks, its duration shows how many of them share a commit.
func burst(valueBytes int) {
	waitForEndOfInput()
	clients := newPool(connections)
	clients.putEach(*size, valueBytes, *size)
	clients.expectKeys(*size)
}

// locks lets groups of sessions compete for one lock each, and checks that no lock has two holders.
func locks() {
	const sessionsPerLock, holdTime = 5, 10 * time.Millisecond
	waitForEndOfInput()
	clients := newPool(connections)
	holders := make([]atomic.Int32, *size/sessionsPerLock+1)
	inParallel(*size, *size, func(number int) {
		lock := number / sessionsPerLock
		session, err := concurrency.NewSession(clients.pick(number))
		if !record("a session", err) {
			return
		}
		mutex := concurrency.NewMutex(session, key(lock))
		if !record("a lock", mutex.Lock(background)) {
			return
		}
		record("a lock", expect("holders", int(holders[lock].Add(1)), 1))
		time.Sleep(holdTime)
		holders[lock].Add(-1)
		record("an unlock", mutex.Unlock(background))
	})
	clients.expectKeys(0)
}

// idle leaves a cluster with data and open connections alone.
func idle() {
	clients := newPool(connections)
	prepare(clients, *size, smallValueBytes)
	wait(*period)
	clients.expectKeys(*size)
}
