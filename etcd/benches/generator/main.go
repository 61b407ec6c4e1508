// Sends a load to the endpoints in its arguments through etcd's Go client. mod.rs builds it.
//
// With the flag -load, it runs one of the loads in loads.go. The rest of this comment describes the other flags.
//
// It prints "ready" when the load begins, and ends the load when its standard input is closed. Then it prints
// one line per call: [start in Unix nanoseconds, latency in nanoseconds, whether it failed].
//
// By default, all callers share one client, as in Kubernetes. The client spreads calls over the endpoints, and
// retries them by its default policy.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand"
	"os"
	"strings"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

// The limit for every wait that is not measured.
const timeout = time.Minute

var (
	op         = flag.String("op", "put", "put, get, txn or watch")
	count      = flag.Int("count", 1, "the number of callers or watches")
	shared     = flag.Bool("shared", true, "if false, each caller has a connection of its own to the first endpoint")
	logsIn     = flag.Bool("log-in", false, "whether client N logs in as the user userN")
	keys       = flag.Int("keys", 1, "the number of keys from which puts and gets choose")
	valueBytes = flag.Int("value-bytes", 0, "the size of each value")
	pause      = flag.Duration("pause", 0, "how long a caller waits between its calls")
	overlaps   = flag.Bool("overlap", false, "whether a caller starts a call after each pause, without waiting for the last")
	deadline   = flag.Duration("deadline", timeout, "how long a caller waits for a response")
)

type call struct {
	began    time.Time
	latency  time.Duration
	isFailed bool
}

func main() {
	flag.Parse()
	if *load != "" {
		runLoad()
		return
	}
	value := strings.Repeat("v", *valueBytes)
	if *op == "watch" {
		holdWatches(connect(flag.Args(), 0), value)
	} else {
		sendCalls(value)
	}
}

// newClient returns a client that connects in the background.
func newClient(endpoints []string, number int, options ...grpc.DialOption) *clientv3.Client {
	// By default, the client logs every failed attempt.
	logging := zap.NewProductionConfig()
	logging.Level.SetLevel(zap.ErrorLevel)
	// A sampler takes much memory, and there can be thousands of clients.
	logging.Sampling = nil
	config := clientv3.Config{Endpoints: endpoints, LogConfig: &logging, DialOptions: options}
	if *logsIn {
		config.Username, config.Password = fmt.Sprintf("user%d", number), "secret"
	}
	client, err := clientv3.New(config)
	check(err)
	return client
}

func connect(endpoints []string, number int) *clientv3.Client {
	client := newClient(endpoints, number)
	// Give the client time to connect to every endpoint, so that handshakes are not measured. One call is enough
	// for a single endpoint.
	warmUp, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	for i := 0; i < 3*len(endpoints)-2; i++ {
		_, err := client.Get(warmUp, "warm-up")
		check(err)
	}
	return client
}

func sendCalls(value string) {
	clients := make([]*clientv3.Client, *count)
	for caller := range clients {
		if !*shared {
			clients[caller] = connect(flag.Args()[:1], caller)
		} else if caller == 0 {
			clients[caller] = connect(flag.Args(), caller)
		} else {
			clients[caller] = clients[0]
		}
	}
	stop, results := make(chan struct{}), make(chan []call)
	for caller, client := range clients {
		send := newSender(client, caller, value)
		if *overlaps {
			go func() { results <- overlap(send, stop) }()
		} else {
			go func() { results <- repeat(send, stop) }()
		}
	}
	waitForEndOfInput()
	close(stop)
	time.AfterFunc(timeout, func() { log.Fatalf("calls still fail after %v", timeout) })
	// Collect all results first, so that printing does not slow down the last calls.
	var callers [][]call
	for len(callers) < *count {
		callers = append(callers, <-results)
	}
	out := bufio.NewWriter(os.Stdout)
	for _, calls := range callers {
		for _, call := range calls {
			fmt.Fprintf(out, "[%d,%d,%t]\n", call.began.UnixNano(), call.latency.Nanoseconds(), call.isFailed)
		}
	}
	check(out.Flush())
}

// repeat makes calls until one succeeds that began after stop was closed.
func repeat(send func(context.Context) error, stop <-chan struct{}) (calls []call) {
	for isStopped := false; ; time.Sleep(*pause) {
		select {
		case <-stop:
			isStopped = true
		default:
		}
		last := timeCall(send)
		calls = append(calls, last)
		if isStopped && !last.isFailed {
			return calls
		}
	}
}

// overlap starts a call after each pause, and returns those that have ended when stop is closed.
func overlap(send func(context.Context) error, stop <-chan struct{}) (calls []call) {
	ticks, ended := time.Tick(*pause), make(chan call)
	for {
		select {
		case <-ticks:
			go func() { ended <- timeCall(send) }()
		case last := <-ended:
			calls = append(calls, last)
		case <-stop:
			return calls
		}
	}
}

func timeCall(send func(context.Context) error) call {
	began := time.Now()
	ctx, cancel := context.WithTimeout(context.Background(), *deadline)
	defer cancel()
	err := send(ctx)
	return call{began, time.Since(began), err != nil}
}

// newSender returns a function that makes one call. That function exits the program if a result is wrong.
func newSender(client *clientv3.Client, caller int, value string) func(context.Context) error {
	randomKey := func() string { return fmt.Sprintf("bench/%010d", rand.Intn(*keys)) }
	switch *op {
	case "put":
		return func(ctx context.Context) error {
			_, err := client.Put(ctx, randomKey(), value)
			return err
		}
	case "get":
		return func(ctx context.Context) error {
			response, err := client.Get(ctx, randomKey())
			if err == nil && len(response.Kvs) != 1 {
				log.Fatalf("a get returned %d keys", len(response.Kvs))
			}
			return err
		}
	case "txn":
		key, modRevision := fmt.Sprintf("update/%x/%d", time.Now().UnixNano(), caller), int64(0)
		return func(ctx context.Context) error {
			isUnchanged := clientv3.Compare(clientv3.ModRevision(key), "=", modRevision)
			txn := client.Txn(ctx).If(isUnchanged).Then(clientv3.OpPut(key, value)).Else(clientv3.OpGet(key))
			response, err := txn.Commit()
			if err != nil {
				return err
			}
			if !response.Succeeded {
				log.Fatalf("the mod revision of %s has changed", key)
			}
			modRevision = response.Header.Revision
			return nil
		}
	}
	log.Fatalf("unknown operation %q", *op)
	return nil
}

// holdWatches opens all watches on one stream, which is what the client does for watches of one context.
func holdWatches(client *clientv3.Client, value string) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	key := func(number int) string { return fmt.Sprintf("watch/%010d", number) }
	watches := make([]clientv3.WatchChan, *count)
	for number := range watches {
		watches[number] = client.Watch(ctx, key(number), clientv3.WithCreatedNotify())
		if response := <-watches[number]; !response.Created || response.Canceled {
			log.Fatalf("watch %d was not created: %v", number, response.Err())
		}
	}
	waitForEndOfInput()
	for _, number := range []int{0, *count - 1} {
		_, err := client.Put(ctx, key(number), value)
		check(err)
		if response := <-watches[number]; len(response.Events) != 1 {
			log.Fatalf("watch %d did not deliver a put: %v", number, response.Err())
		}
	}
}

// waitForEndOfInput prints "ready", and returns when the standard input is closed.
func waitForEndOfInput() {
	fmt.Println("ready")
	_, err := io.Copy(io.Discard, os.Stdin)
	check(err)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
