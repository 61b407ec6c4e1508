// Renews leases through etcd's Go client until its standard input ends. Run by lease_outage.rs.
//
// The arguments are the number of leases, their TTL in seconds, and the members' URLs. Each lease has its own client,
// which connects to one member with gRPC's default backoff. For each line of input, the program waits until every
// client has renewed its lease once more, and then prints the ids of the leases. It exits if a lease has ended.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/etcdserver/api/v3rpc/rpctypes"
)

func main() {
	count, ttl, urls := must(strconv.Atoi(os.Args[1])), must(strconv.Atoi(os.Args[2])), os.Args[3:]
	interval := time.Duration(ttl) * time.Second / 3
	var ids []any
	var renewals []chan struct{}
	for holder := 0; holder < count; holder++ {
		client := must(clientv3.New(clientv3.Config{Endpoints: []string{urls[holder%len(urls)]}}))
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		id := must(client.Grant(ctx, int64(ttl))).ID
		cancel()
		renewed := make(chan struct{}, 1)
		ids, renewals = append(ids, id), append(renewals, renewed)
		go renew(client, id, interval, renewed)
		// Spread the renewals over the interval, so that some leases are always about to be renewed.
		time.Sleep(interval / time.Duration(count))
	}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		for _, renewed := range renewals {
			select {
			case <-renewed:
			default:
			}
		}
		for _, renewed := range renewals {
			select {
			case <-renewed:
			case <-time.After(time.Minute):
				log.Fatal("a client renews nothing")
			}
		}
		fmt.Println(ids...)
	}
}

// Uses KeepAliveOnce, which waits for a connection, because KeepAlive gives up after one TTL without a response.
func renew(client *clientv3.Client, id clientv3.LeaseID, interval time.Duration, renewed chan<- struct{}) {
	for {
		_, err := client.KeepAliveOnce(context.Background(), id)
		if err == rpctypes.ErrLeaseNotFound {
			log.Fatalf("lease %d has ended", id)
		} else if err != nil {
			log.Print(err)
			time.Sleep(100 * time.Millisecond)
			continue
		}
		select {
		case renewed <- struct{}{}:
		default:
		}
		time.Sleep(interval)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
