// Writes and reads through etcd's Go client until its standard input ends. Run by process.rs.
//
// The arguments are the members' URLs. For each line of input, it waits until every caller has completed further
// calls, and then prints how many calls have failed so far.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
)

const callers = 8

func main() {
	client, err := clientv3.New(clientv3.Config{Endpoints: os.Args[1:]})
	if err != nil {
		log.Fatal(err)
	}
	var failures atomic.Int64
	var successes [callers]chan struct{}
	for caller := range successes {
		successes[caller] = make(chan struct{})
		go func(key string, succeeded chan<- struct{}) {
			for number := 0; ; number++ {
				if err := putAndGet(client, key, fmt.Sprint(number)); err != nil {
					log.Print(err)
					failures.Add(1)
					continue
				}
				select {
				case succeeded <- struct{}{}:
				default:
				}
			}
		}(fmt.Sprint(caller), successes[caller])
	}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		for round := 0; round < 5*callers; round++ {
			select {
			case <-successes[round%callers]:
			case <-time.After(time.Minute):
				log.Fatal("a caller makes no progress")
			}
		}
		fmt.Println(failures.Load())
	}
}

// Each put has its own key, because an earlier put that failed may still be applied.
func putAndGet(client *clientv3.Client, prefix, value string) error {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	key := prefix + "/" + value
	if _, err := client.Put(ctx, key, value); err != nil {
		return err
	}
	response, err := client.Get(ctx, key)
	if err == nil && (len(response.Kvs) != 1 || response.Kvs[0].Version != 1) {
		log.Fatalf("the put of %s was not applied exactly once: %v", key, response.Kvs)
	}
	return err
}
