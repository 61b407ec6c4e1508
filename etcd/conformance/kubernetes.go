// Package testserver replaces the package with which Kubernetes' storage tests embed an etcd.
package testserver

import (
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	recorders "k8s.io/apiserver/pkg/storage/testing"

	"kvstore/servers"
)

// NewTestConfig returns a configuration in which a test may set the interval of progress notifications.
func NewTestConfig(testing.TB) *embed.Config { return &embed.Config{} }

// RunEtcd starts a node and a gateway for the duration of the test, and returns a client. config may be nil.
func RunEtcd(t testing.TB, config *embed.Config) *kubernetes.Client {
	if config == nil {
		config = NewTestConfig(t)
	}
	options := servers.ProgressOptions(config.ExperimentalWatchProgressNotifyInterval)
	member := servers.NewPairs(1, t.TempDir(), options...)[0]
	t.Cleanup(member.Kill)
	if err := member.Launch(); err != nil {
		t.Fatal(err)
	}
	client, err := kubernetes.New(clientv3.Config{Endpoints: []string{"http://" + member.Address()}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	// The call returns when the node has elected itself.
	if _, err := client.KV.Get(t.Context(), "ready"); err != nil {
		t.Fatal(err)
	}
	// Some tests count the client's calls through these wrappers.
	client.KV, client.Kubernetes = recorders.NewKVRecorder(client.KV), recorders.NewKubernetesRecorder(client.Kubernetes)
	return client
}
